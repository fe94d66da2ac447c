// An application on the npm package etcd3. It copies each value of /node/ping to /node/pong, and writes a heartbeat.
// It retries as docs/guides/clients.md advises, and exits if a write fails for 30 seconds.
const fs = require('node:fs');
const { setTimeout: sleep } = require('node:timers/promises');
// @ts-expect-error The package is installed by "make ci SUITE=e2e/applications".
const { Etcd3 } = require('etcd3');

const client = new Etcd3({
  hosts: process.argv.slice(2),
  // Node.js rejects an IP address as the TLS server name; see docs/guides/clients.md.
  grpcOptions: { 'grpc.ssl_target_name_override': 'localhost' },
  credentials: {
    rootCertificate: fs.readFileSync('ca.crt'),
    certChain: fs.readFileSync('node.crt'),
    privateKey: fs.readFileSync('node.key'),
  },
});

/**
 * @param {string} key
 * @param {string | Buffer} value
 */
async function put(key, value) {
  const deadline = Date.now() + 30_000;
  for (;;) {
    try {
      return await client.put(key).value(value).options({ deadline }).exec();
    } catch (error) {
      console.error(String(error));
      if (Date.now() > deadline) {
        process.exit(1);
      }
      await sleep(200);
    }
  }
}

async function main() {
  const watcher = await client.watch().key('/node/ping').create();
  watcher.on('put', (/** @type {{value: Buffer}} */ kv) => put('/node/pong', kv.value));
  for (;;) {
    await put('/node/heartbeat', String(Date.now()));
    await sleep(500);
  }
}

main();
