package ferrite;

import static ferrite.Pairs.*;
import static org.junit.jupiter.api.Assertions.*;

import java.net.URI;
import java.nio.file.Path;
import java.util.*;
import java.util.concurrent.*;
import java.util.concurrent.atomic.AtomicBoolean;
import org.junit.jupiter.api.*;
import org.junit.jupiter.api.condition.DisabledIfEnvironmentVariable;
import org.junit.jupiter.api.io.TempDir;

/** The cluster changes while a client runs. The client must continue within its default timeouts. */
@TestMethodOrder(MethodOrderer.OrderAnnotation.class)
class ChangeTest {
  Cluster cluster;

  @BeforeAll
  void start() throws Exception {
    cluster = new Cluster("change", "--pds 3");
  }

  @AfterAll
  void stop() throws Exception {
    cluster.close();
  }

  @Test
  void noCallFailsWhileRegionsSplitAndLeadersMove() throws Exception {
    var raw = cluster.raw(conf -> {}).createRawClient();
    var over = new AtomicBoolean();
    var load = CompletableFuture.runAsync(() -> {
      for (int round = 0; !over.get(); round++) {
        var value = b("round" + round);
        var pairs = numbered("load", 0, 40);
        pairs.replaceAll((key, number) -> value);
        raw.batchPut(pairs);
        assertEquals(text(pairs), text(raw.scanPrefix(b("load"))));
        assertEquals(text(pairs), sorted(raw.batchGet(keys(pairs))));
        raw.put(b("load00039"), b("alone"));
        assertEquals(Optional.of(b("alone")), raw.get(b("load00039")));
      }
    });
    try {
      for (var key : List.of("load00010", "load00020", "load00030")) {
        cluster.ctl("region --raw --split-at " + key);
        cluster.moveLeader("--raw --key " + key);
        cluster.movePdLeader();
      }
    } finally {
      over.set(true);
    }
    load.get();
  }

  /** The client's backoff doubles, so a batch exceeds its two seconds if a new region has no leader for one second. */
  @Test
  void thePartsOfASplitHaveLeadersAtOnce() throws Exception {
    cluster.ctl("placement scheduler balance off");
    var session = cluster.raw(conf -> {});
    var raw = session.createRawClient();
    var waitsMs = new ArrayList<Long>();
    for (int i = 10; i < 60; i++) {
      session.splitRegionAndScatter(bytes("part" + i + "a", "part" + i + "c"), 10_000, 10_000, 0);
      long start = System.nanoTime();
      raw.put(b("part" + i + "b"), b("there"));
      waitsMs.add((System.nanoTime() - start) / 1_000_000);
    }
    assertTrue(waitsMs.stream().filter(ms -> ms > 700).count() <= 1, "first writes took " + waitsMs + " ms");
  }

  @Test
  void timestampsRiseOverLeadersOfThePlacementDriver() throws Exception {
    var session = cluster.txn(conf -> {});
    for (int i = 0; i < 3; i++) {
      long before = session.getTimestamp().getVersion();
      cluster.movePdLeader();
      assertTrue(before < session.getTimestamp().getVersion());
    }
  }

  /** The client reads host mappings and TiFlash's progress from etcd. The latter is empty. */
  @Test
  void thePlacementDriverAnswersAsEtcd() {
    var pd = cluster.txn(conf -> {}).getPDClient();
    pd.updateTiFlashReplicaStatus();
    assertEquals(0, pd.getTiFlashReplicaProgress(1));
  }

  /** Runs last, because it leaves a dead store behind. */
  @Test
  @Order(Integer.MAX_VALUE)
  void theClientFindsTheSuccessorOfAKilledStore(@TempDir Path data) throws Exception {
    var store = cluster.start("server --addr 127.0.0.1:0 --status-addr= --join " + cluster.pd(), "--data-dir", data.toString());
    try {
      Cluster.await("the store has joined", () -> cluster.ctl("store").size() == 4);
      var id = cluster.ctl("store").get(3).get("id");
      var region = cluster.ctl("region --raw --key survivor").get(0);
      if (!Cluster.votes(id, region)) {
        cluster.ctl("placement operator add transfer-peer " + region.get("id") + " " + region.at("/voters/0") + " " + id);
      }
      cluster.moveLeader(region.get("id"), id);
      // An election may take longer than the two seconds that a call has by default.
      var session = cluster.raw(conf -> conf.setRawKVReadTimeoutInMS(15_000));
      var raw = session.createRawClient();
      raw.put(b("survivor"), b("kept"));
      assertEquals(id.asLong(), session.getRegionManager().getRegionByKey(b("survivor")).getLeader().getStoreId());
      store.destroyForcibly().waitFor();
      assertEquals(Optional.of(b("kept")), raw.get(b("survivor")));
      raw.put(b("survivor"), b("changed"));
      assertEquals(Optional.of(b("changed")), raw.get(b("survivor")));
    } finally {
      store.destroyForcibly().waitFor();
    }
  }

  /** Forwarding is enabled by default. The leader's address is mapped to a closed port, so only this client cannot reach it. */
  @Test
  @DisabledIfEnvironmentVariable(
      named = "FERRITE_ENTRY_BINARY",
      matches = ".+",
      disabledReason = "behind an entry port, all stores and PD have one address")
  void aFollowerForwardsToALeaderThatIsOutOfReach() {
    var direct = cluster.raw(conf -> {});
    direct.createRawClient().put(b("far"), b("reached"));
    var leader = direct.getRegionManager().getRegionStorePairByKey(b("far")).second.getAddress();
    var cutOff = cluster.raw(conf -> {
      conf.setWarmUpEnable(false);
      conf.setHostMapping(uri -> uri.getAuthority().equals(leader) ? URI.create("http://127.0.0.1:1") : uri);
    });
    assertEquals(Optional.of(b("reached")), cutOff.createRawClient().get(b("far")));
  }
}
