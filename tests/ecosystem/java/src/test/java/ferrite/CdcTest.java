package ferrite;

import static org.junit.jupiter.api.Assertions.*;

import java.nio.charset.StandardCharsets;
import java.util.*;
import java.util.concurrent.TimeUnit;
import org.junit.jupiter.api.*;
import org.tikv.cdc.CDCClient;
import org.tikv.kvproto.Cdcpb.Event.LogType;
import org.tikv.kvproto.Coprocessor.KeyRange;
import org.tikv.shade.com.fasterxml.jackson.databind.JsonNode;
import org.tikv.shade.com.google.protobuf.ByteString;

/** The CDCClient of release 3.2.0, on which Flink CDC builds. Later releases lack it, so the Maven profile `cdc` runs this. */
class CdcTest {
  private static final List<String> KEYS = List.of("cdc/a", "cdc/k", "cdc/z");

  private final Set<String> written = new TreeSet<>();
  private final Set<String> received = new TreeSet<>();
  private Cluster cluster;
  private CDCClient client;
  /** The lowest resolved timestamp that the client has reported. */
  private long checkpoint;

  @Test
  @Timeout(value = 5, unit = TimeUnit.MINUTES)
  void everyChangeArrivesAcrossASplitAndALeaderChange() throws Exception {
    try (var started = new Cluster("cdc", "")) {
      cluster = started;
      cluster.ctl("placement scheduler balance off");
      // The client cannot start on a region whose start key is empty.
      cluster.ctl("region --txn --split-at cdc/");
      checkpoint = now();
      write("before");
      connect();
      receiveAll();
      write("live");
      receiveAll();

      // After an error, the client closes its channel to that store permanently. So each region gets a store that it has not left.
      cluster.ctl("region --txn --split-at cdc/m");
      write("split");
      cluster.moveLeader("--txn --key cdc/z");
      receiveAll();

      var left = cluster.ctl("region --txn --key cdc/a").get(0);
      var right = cluster.ctl("region --txn --key cdc/z").get(0);
      var stores = new ArrayList<JsonNode>();
      left.get("voters").forEach(stores::add);
      stores.removeAll(List.of(left.get("leader"), right.get("leader")));
      cluster.moveLeader(left.get("id"), stores.get(0));
      write("moved");
      receiveAll();
      write("live-again");
      receiveAll();
    }
  }

  private void connect() {
    var range = KeyRange.newBuilder().setStart(ByteString.copyFromUtf8("cdc/")).setEnd(ByteString.copyFromUtf8("cdc0"));
    client = new CDCClient(cluster.txn(conf -> {}), range.build());
    client.start(checkpoint);
  }

  /** Reads until the client's resolved timestamp is past all writes, which it must have received by then. */
  private void receiveAll() throws Exception {
    long deadline = System.nanoTime() + TimeUnit.MINUTES.toNanos(2);
    for (long end = now(); checkpoint < end; ) {
      assertTrue(System.nanoTime() < deadline, "the resolved timestamp stays at " + checkpoint);
      try {
        var row = client.get();
        if (row != null) {
          assertEquals(LogType.COMMITTED, row.getType());
          assertTrue(row.getCommitTs() > checkpoint, "a change at or below the resolved timestamp: " + row);
          received.add(row.getKey().toStringUtf8() + "=" + row.getValue().toStringUtf8());
        }
        checkpoint = Math.max(checkpoint, client.getMinResolvedTs());
      } catch (NullPointerException lastRegionFailed) {
        // The client cannot recover once all its regions have failed. Flink then restarts it from its checkpoint.
        Thread.sleep(100);
        connect();
      }
    }
    assertEquals(written, received);
  }

  private void write(String value) throws Exception {
    var script = new StringBuilder();
    for (var key : KEYS) {
      script.append("put ").append(key).append(' ').append(value).append('\n');
      written.add(key + "=" + value);
    }
    var txn = cluster.start("ctl --timeout 60s --pd-addr " + cluster.pd() + " txn");
    try (var input = txn.getOutputStream()) {
      input.write(("begin\n" + script + "commit\n").getBytes(StandardCharsets.UTF_8));
    }
    assertEquals(0, txn.waitFor());
  }

  private long now() throws Exception {
    return cluster.ctl("debug tso").get(0).get("ts").asLong();
  }
}
