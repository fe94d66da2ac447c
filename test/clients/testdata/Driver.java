import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.EquivalentAddressGroup;
import io.grpc.MethodDescriptor;
import io.grpc.NameResolver;
import io.grpc.NameResolverProvider;
import io.grpc.NameResolverRegistry;
import io.grpc.Status;
import io.grpc.netty.NettyChannelBuilder;
import io.grpc.stub.ClientCalls;
import io.grpc.stub.StreamObserver;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.io.UncheckedIOException;
import java.net.InetSocketAddress;
import java.net.URI;
import java.util.Arrays;
import java.util.HashMap;
import java.util.HexFormat;
import java.util.Scanner;
import java.util.concurrent.TimeUnit;

/** Sends requests with grpc-java. driver_test.go describes the arguments, the input and the output. */
public final class Driver {
  public static void main(String[] args) {
    NameResolverRegistry.getDefaultRegistry().register(new AddressList(args[1]));
    var channels = new HashMap<String, Channel>();
    for (var input = new Scanner(System.in); input.hasNext(); ) {
      var number = input.next();
      var addresses = input.next();
      var policy = input.next();
      input.next("plaintext");
      var channel = channels.computeIfAbsent(addresses,
          key -> NettyChannelBuilder.forTarget("ipv4:" + key).defaultLoadBalancingPolicy(policy).usePlaintext().build());
      var options = CallOptions.DEFAULT.withDeadlineAfter(input.nextInt(), TimeUnit.SECONDS);
      if (input.nextBoolean()) {
        options = options.withWaitForReady();
      }
      var name = input.next().substring(1);
      var isStream = name.endsWith("/Watch");
      var type = isStream ? MethodDescriptor.MethodType.BIDI_STREAMING : MethodDescriptor.MethodType.UNARY;
      var method = MethodDescriptor.newBuilder(new Hex(), new Hex()).setType(type).setFullMethodName(name).build();
      var call = channel.newCall(method, options);
      var report = new Report(number, isStream);
      if (isStream) {
        Arrays.stream(input.next().split(",")).forEach(ClientCalls.asyncBidiStreamingCall(call, report)::onNext);
      } else {
        ClientCalls.asyncUnaryCall(call, input.next(), report);
      }
    }
  }

  private static final class Report implements StreamObserver<String> {
    private final String number;
    private final boolean isStream;
    private String response;

    Report(String number, boolean isStream) {
      this.number = number;
      this.isStream = isStream;
    }

    @Override public void onNext(String message) {
      response = message;
      if (isStream) {
        System.out.println(number + " MORE " + message);
      }
    }

    @Override public void onCompleted() { System.out.println(number + " OK " + response); }

    @Override public void onError(Throwable error) {
      var status = Status.fromThrowable(error);
      System.out.println((number + " " + status.getCode() + " " + status.getDescription()).replace('\n', ' '));
    }
  }

  private static final class Hex implements MethodDescriptor.Marshaller<String> {
    @Override public InputStream stream(String message) { return new ByteArrayInputStream(HexFormat.of().parseHex(message)); }

    @Override public String parse(InputStream stream) {
      try {
        return HexFormat.of().formatHex(stream.readAllBytes());
      } catch (IOException e) {
        throw new UncheckedIOException(e);
      }
    }
  }

  /** Resolves "ipv4:HOST:PORT,HOST:PORT", as the other libraries do. */
  private static final class AddressList extends NameResolverProvider {
    private final String serverName;

    AddressList(String serverName) { this.serverName = serverName; }

    @Override protected boolean isAvailable() { return true; }

    @Override protected int priority() { return 10; }

    @Override public String getDefaultScheme() { return "ipv4"; }

    @Override public NameResolver newNameResolver(URI target, NameResolver.Args args) {
      var addresses = Arrays.stream(target.getSchemeSpecificPart().split(","))
          .map(address -> address.split(":"))
          .map(parts -> new EquivalentAddressGroup(new InetSocketAddress(parts[0], Integer.parseInt(parts[1]))))
          .toList();
      return new NameResolver() {
        @Override public String getServiceAuthority() { return serverName; }

        @Override public void start(Listener2 listener) { listener.onResult(ResolutionResult.newBuilder().setAddresses(addresses).build()); }

        @Override public void shutdown() {}
      };
    }
  }
}
