import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.ClientBuilder;
import io.etcd.jetcd.KV;
import io.etcd.jetcd.Watch;
import io.etcd.jetcd.op.Cmp;
import io.etcd.jetcd.op.CmpTarget;
import io.etcd.jetcd.op.Op;
import io.etcd.jetcd.options.PutOption;
import io.grpc.netty.GrpcSslContexts;
import java.io.File;
import java.nio.charset.StandardCharsets;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;

/** Does with jetcd what README.md tells. */
public final class Main {
  private static final long WITHIN_SECONDS = 10;

  public static void main(String[] arguments) throws Exception {
    try (Client client = connect()) {
      KV kv = client.getKVClient();
      String key = "app/java/" + System.getenv("NAME");

      kv.put(bytes(key), bytes("one")).get();
      expect("get", value(kv, key), "one");

      BlockingQueue<String> seen = new LinkedBlockingQueue<>();
      try (Watch.Watcher watcher =
          client.getWatchClient().watch(bytes(key), response -> response.getEvents().forEach(event -> seen.add(text(event.getKeyValue().getValue()))))) {
        // It is told of what comes after it is there.
        for (String wanted = null; wanted == null; wanted = seen.poll(1, TimeUnit.SECONDS)) {
          kv.put(bytes(key), bytes("two")).get();
        }
      }
      expect("watch", value(kv, key), "two");

      long lease = client.getLeaseClient().grant(60).get().getID();
      kv.put(bytes(key + "/leased"), bytes("x"), PutOption.builder().withLeaseId(lease).build()).get();
      expect("get with the lease", value(kv, key + "/leased"), "x");
      client.getLeaseClient().revoke(lease).get();
      expect("get after the lease", value(kv, key + "/leased"), null);

      boolean succeeded =
          kv.txn()
              .If(new Cmp(bytes(key), Cmp.Op.EQUAL, CmpTarget.value(bytes("two"))))
              .Then(Op.put(bytes(key), bytes("three"), PutOption.DEFAULT))
              .commit()
              .get()
              .isSucceeded();
      expect("transaction", succeeded + " " + value(kv, key), "true three");

      try {
        kv.put(bytes("other"), bytes("x")).get(WITHIN_SECONDS, TimeUnit.SECONDS);
        throw new AssertionError("put without the right: it succeeds");
      } catch (ExecutionException why) {
        if (!why.getMessage().contains("permission denied")) {
          throw why;
        }
      }
    }
    System.exit(0); // its threads would live on for a while
  }

  /** Logs in with the password, if there is one; otherwise the certificate tells who this is. */
  private static Client connect() throws Exception {
    ClientBuilder builder =
        Client.builder()
            .endpoints("https://" + System.getenv("HOST") + ":" + System.getenv("PORT"))
            .sslContext(
                GrpcSslContexts.forClient()
                    .trustManager(new File(System.getenv("CA")))
                    .keyManager(new File(System.getenv("CERT")), new File(System.getenv("KEY")))
                    .build());
    if (!System.getenv("PASSWORD").isEmpty()) {
      builder.user(bytes(System.getenv("NAME"))).password(bytes(System.getenv("PASSWORD")));
    }
    return builder.build();
  }

  private static String value(KV kv, String key) throws Exception {
    return kv.get(bytes(key)).get().getKvs().stream().map(found -> text(found.getValue())).findFirst().orElse(null);
  }

  private static void expect(String what, String seen, String wanted) {
    if (!java.util.Objects.equals(seen, wanted)) {
      throw new AssertionError(what + ": " + seen + ", not " + wanted);
    }
  }

  private static ByteSequence bytes(String text) {
    return ByteSequence.from(text, StandardCharsets.UTF_8);
  }

  private static String text(ByteSequence bytes) {
    return bytes.toString(StandardCharsets.UTF_8);
  }
}
