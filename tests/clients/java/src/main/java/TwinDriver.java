import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.ClientBuilder;
import io.etcd.jetcd.Watch;
import io.etcd.jetcd.lease.LeaseKeepAliveResponse;
import io.etcd.jetcd.options.GetOption;
import io.etcd.jetcd.options.PutOption;
import io.etcd.jetcd.options.WatchOption;
import io.etcd.jetcd.support.Observers;
import io.grpc.netty.GrpcSslContexts;
import java.io.BufferedReader;
import java.io.File;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.util.Random;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicReference;

/** Drives jetcd for `make twin`. tests/conformance/internal/twin/driver describes the protocol. */
public final class TwinDriver {
  private static final long DEADLINE_MILLIS = Long.parseLong(System.getenv("DEADLINE_MS"));

  private final Client client;
  private final ByteSequence values;

  private TwinDriver(Client client) {
    byte[] random = new byte[1 << 20];
    new Random().nextBytes(random);
    this.client = client;
    this.values = ByteSequence.from(random);
  }

  public static void main(String[] arguments) throws Exception {
    TwinDriver driver = new TwinDriver(connect());
    driver.client.getKVClient().get(bytes("connected")).get();
    reply("0", 0);
    BufferedReader input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
    for (String line = input.readLine(); line != null; line = input.readLine()) {
      String[] words = line.split(" ");
      driver.execute(words[0], words[1], bytes(words[2]), Integer.parseInt(words[3]));
    }
    System.exit(0);
  }

  private static Client connect() throws Exception {
    ClientBuilder builder =
        Client.builder().endpoints(System.getenv("ENDPOINTS").split(",")).maxInboundMessageSize(Integer.MAX_VALUE);
    if (System.getenv("CA") != null) {
      builder.sslContext(
          GrpcSslContexts.forClient()
              .trustManager(new File(System.getenv("CA")))
              .keyManager(new File(System.getenv("CERT")), new File(System.getenv("KEY")))
              .build());
      // jetcd otherwise verifies the server's certificate against the first endpoint only, or against no address.
      builder.authority("localhost");
    }
    if (System.getenv("PASSWORD") != null) {
      builder.user(bytes("root")).password(bytes(System.getenv("PASSWORD")));
    }
    return builder.build();
  }

  private void execute(String id, String operation, ByteSequence key, int number) {
    GetOption prefix = GetOption.builder().isPrefix(true).build();
    switch (operation) {
      case "get" ->
          replyWhenDone(id, client.getKVClient().get(key).thenApply(got -> got.getKvs().isEmpty() ? 0 : got.getKvs().get(0).getVersion()));
      case "put" -> replyWhenDone(id, client.getKVClient().put(key, values.substring(0, number)).thenApply(put -> 0L));
      case "list" -> replyWhenDone(id, client.getKVClient().get(key, prefix).thenApply(got -> (long) got.getKvs().size()));
      case "watch" -> watch(id, key);
      case "lease" -> holdLease(id, key, number);
      default -> fail(id, "this driver has no operation " + operation);
    }
  }

  /** jetcd reports every error, also those after which it reopens the stream. The watch has ended once it completes. */
  private void watch(String id, ByteSequence key) {
    AtomicReference<Throwable> lastError = new AtomicReference<>();
    Watch.Listener listener =
        Watch.listener(
            response -> {
              if (response.isCreatedNotify()) {
                reply(id, 0);
              }
              response.getEvents().forEach(event -> reply(id, event.getKeyValue().getVersion()));
            },
            lastError::set,
            () -> fail(id, "the watch has ended: " + lastError.get()));
    client.getWatchClient().watch(key, WatchOption.builder().withCreateNotify(true).build(), listener);
  }

  /** The harness checks at the end whether the key still exists. */
  private void holdLease(String id, ByteSequence key, long ttl) {
    CompletableFuture<Long> granted = client.getLeaseClient().grant(ttl).thenApply(lease -> lease.getID());
    CompletableFuture<Long> held =
        granted.thenCompose(
            lease -> {
              client.getLeaseClient().keepAlive(lease, Observers.<LeaseKeepAliveResponse>observer(renewal -> {}));
              return client.getKVClient().put(key, bytes(""), PutOption.builder().withLeaseId(lease).build()).thenApply(put -> 0L);
            });
    replyWhenDone(id, held);
  }

  private static void replyWhenDone(String id, CompletableFuture<Long> call) {
    CompletableFuture<Long> limited = DEADLINE_MILLIS == 0 ? call : call.orTimeout(DEADLINE_MILLIS, TimeUnit.MILLISECONDS);
    limited.whenComplete(
        (result, error) -> {
          if (error == null) {
            reply(id, result);
          } else {
            fail(id, error.toString());
          }
        });
  }

  private static void reply(String id, long result) {
    System.out.println(id + " ok " + result);
  }

  private static void fail(String id, String text) {
    System.out.println(id + " error " + text.replaceAll("\\s+", " "));
  }

  private static ByteSequence bytes(String text) {
    return ByteSequence.from(text, StandardCharsets.UTF_8);
  }
}
