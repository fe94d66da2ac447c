// Sends requests with @grpc/grpc-js. driver_test.go describes the arguments, the input and the output.
const fs = require('node:fs');
const readline = require('node:readline');
// @ts-expect-error The test installs the package.
const grpc = require('@grpc/grpc-js');

const [caFile, serverName] = process.argv.slice(2);
const tls = grpc.credentials.createSsl(fs.readFileSync(caFile));
const clients = new Map();
const same = (/** @type {Buffer} */ bytes) => bytes;

/**
 * @param {string} addresses
 * @param {string} policy
 * @param {string} security
 */
function client(addresses, policy, security) {
  if (!clients.has(addresses)) {
    const credentials = security === 'tls' ? tls : grpc.credentials.createInsecure();
    clients.set(addresses, new grpc.Client(`ipv4:${addresses}`, credentials, {
      'grpc.service_config': JSON.stringify({ loadBalancingConfig: [{ [policy]: {} }] }),
      'grpc.ssl_target_name_override': serverName,
    }));
  }
  return clients.get(addresses);
}

readline.createInterface({ input: process.stdin }).on('line', (line) => {
  const [number, addresses, policy, security, seconds, wait, method, body] = line.split(' ');
  const metadata = new grpc.Metadata({ waitForReady: wait === 'true' });
  const options = { deadline: Date.now() + 1000 * Number(seconds) };
  /**
   * @param {{code: number, details: string} | null} error
   * @param {Buffer} response
   */
  const report = (error, response) => {
    console.log(number, error ? `${grpc.status[error.code]} ${JSON.stringify(error.details)}` : `OK ${response.toString('hex')}`);
  };
  if (method.endsWith('/Watch')) {
    const call = client(addresses, policy, security).makeBidiStreamRequest(method, same, same, metadata, options);
    call.on('data', (/** @type {Buffer} */ response) => console.log(number, `MORE ${response.toString('hex')}`));
    call.on('error', report);
    for (const request of body.split(',')) {
      call.write(Buffer.from(request, 'hex'));
    }
    return;
  }
  client(addresses, policy, security).makeUnaryRequest(method, same, same, Buffer.from(body, 'hex'), metadata, options, report);
});
