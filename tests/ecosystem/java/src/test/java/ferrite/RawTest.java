package ferrite;

import static ferrite.Pairs.*;
import static org.junit.jupiter.api.Assertions.*;
import static org.tikv.common.TiConfiguration.ApiVersion.*;

import java.util.*;
import java.util.function.Consumer;
import org.junit.jupiter.api.*;
import org.junit.jupiter.params.*;
import org.junit.jupiter.params.provider.CsvSource;
import org.tikv.common.*;
import org.tikv.common.exception.*;
import org.tikv.common.util.*;
import org.tikv.raw.RawKVClient;
import org.tikv.shade.com.google.protobuf.ByteString;

/** Raw keys in each API version. Each test uses its own prefix. */
@ParameterizedClass
@CsvSource({"v1,''", "v1ttl,--tls", "v2,''"})
class RawTest {
  @Parameter(0) String api;
  @Parameter(1) String options;
  Cluster cluster;
  RawKVClient raw;
  RawKVClient atomic;

  @BeforeParameterizedClassInvocation
  void start(String api, String options) throws Exception {
    this.api = api;
    cluster = new Cluster("raw-" + api, "--api-version " + api + " " + options);
    raw = session(conf -> {}).createRawClient();
    atomic = session(conf -> conf.setEnableAtomicForCAS(true)).createRawClient();
  }

  @AfterParameterizedClassInvocation
  void stop() throws Exception {
    cluster.close();
  }

  TiSession session(Consumer<TiConfiguration> change) {
    return cluster.raw(change.andThen(conf -> conf.setApiVersion(api.equals("v2") ? V2 : V1)));
  }

  /** Splits through another session, so that the region cache of the tested session becomes stale. */
  void split(String... keys) {
    atomic.getSession().splitRegionAndScatter(bytes(keys), 10_000, 10_000, 0);
  }

  /** The warm-up reads, swaps, writes and deletes the empty key, and only logs a failure. It requires atomic mode. */
  @Test
  void warmingUpSucceeds() throws Exception {
    int before = cluster.clientLog().length();
    var warm = session(conf -> conf.setEnableAtomicForCAS(true)).createRawClient();
    var log = cluster.clientLog().substring(before);
    assertFalse(log.contains("warm up fails"), log);
    assertEquals(Optional.empty(), warm.get(ByteString.EMPTY));
  }

  @Test
  void whatIsPutIsThereUntilItIsDeleted() {
    var key = b("one").concat(ByteString.copyFrom(new byte[] {0, -1}));
    for (var value : List.of(b("value"), ByteString.EMPTY, b("large".repeat(20_000)))) {
      raw.put(key, value);
      assertEquals(Optional.of(value), raw.get(key));
    }
    raw.delete(key);
    assertEquals(Optional.empty(), raw.getSession().createSmartRawClient().get(key));
  }

  @Test
  void batchesSpanRegions() {
    var pairs = numbered("batch", 0, 1500);
    var keys = keys(pairs);
    split("batch00100", "batch00200");
    raw.batchPut(pairs);
    assertEquals(text(pairs), sorted(raw.batchGet(keys)));
    raw.batchDelete(keys.subList(50, 1500));
    assertEquals(text(numbered("batch", 0, 50)), sorted(raw.batchGet(keys)));
  }

  @Test
  void scansSpanRegionsOfWhichOneIsEmpty() {
    var pairs = numbered("scan", 0, 30);
    var all = text(pairs);
    raw.batchPut(pairs);
    split("scan00010", "scan00010a", "scan00010b", "scan00020");
    assertEquals(all, text(raw.scanPrefix(b("scan"))));
    assertEquals(all, text(raw.scanPrefix0(b("scan"))));
    assertEquals(all.subList(5, 25), text(raw.scan(b("scan00005"), b("scan00025"))));
    assertEquals(all.subList(5, 20), text(raw.scan0(b("scan00005"), b("scan00020"))));
    assertEquals(all.subList(8, 23), text(raw.scan(b("scan00008"), 15)));
    assertEquals(List.of("scan00000=", "scan00001="), text(raw.scanPrefix(b("scan"), 2, true)));
    assertTrue(text(raw.scan(ByteString.EMPTY, ByteString.EMPTY)).containsAll(all));

    var range = ScanOption.newBuilder().setStartKey(b("scan00009")).setEndKey(b("scan00029"));
    var scans = raw.batchScan(List.of(range.setLimit(3).build(), range.setLimit(99).build()));
    assertEquals(List.of(all.subList(9, 12), all.subList(9, 29)), scans.stream().map(Pairs::text).toList());
    assertEquals(List.of(List.of(b("scan00000"))), raw.batchScanKeys(List.of(Pair.create(b("scan"), b("scao"))), 1));
  }

  @Test
  void aScanGoesOnAfterAFullPage() {
    var pairs = numbered("page", 0, RawKVClient.MAX_RAW_SCAN_LIMIT + 10);
    raw.batchPut(pairs);
    assertEquals(text(pairs), text(raw.scanPrefix0(b("page"))));
    raw.deletePrefix(b("page"));
  }

  @Test
  void rangesAreDeletedOverRegions() {
    raw.batchPut(numbered("wipe", 0, 30));
    split("wipe00010", "wipe00020");
    raw.deleteRange(b("wipe00001"), b("wipe00028"));
    assertEquals(List.of("wipe00000=0", "wipe00028=28", "wipe00029=29"), text(raw.scanPrefix(b("wipe"))));
    raw.deleteRange(b("wipe00029"), ByteString.EMPTY);
    assertEquals(List.of("wipe00000=0", "wipe00028=28"), text(raw.scanPrefix(b("wipe"))));
    raw.deletePrefix(b("wipe"));
    assertEquals(List.of(), raw.scanPrefix(b("wipe")));
  }

  @Test
  void aSwapThatFailsTellsWhatIsThere() {
    var key = b("swap");
    assertEquals(Optional.empty(), atomic.putIfAbsent(key, ByteString.EMPTY));
    assertEquals(Optional.of(ByteString.EMPTY), atomic.putIfAbsent(key, b("late")));
    atomic.compareAndSet(key, Optional.of(ByteString.EMPTY), b("new"));
    var conflict = assertThrows(RawCASConflictException.class, () -> atomic.compareAndSet(key, Optional.of(b("old")), b("x")));
    assertEquals(Optional.of(b("new")), conflict.getPrevValue());
    atomic.delete(key);
    conflict = assertThrows(RawCASConflictException.class, () -> atomic.compareAndSet(key, Optional.of(b("new")), b("x")));
    assertEquals(Optional.empty(), conflict.getPrevValue());
  }

  @Test
  void keysExpireWhereTheApiHasTimesToLive() throws Exception {
    if (api.equals("v1")) {
      assertThrows(TiKVException.class, () -> raw.put(b("ttl"), b("x"), 100));
      assertEquals(Optional.empty(), raw.get(b("ttl")));
      return;
    }
    raw.put(b("ttl-ever"), b("x"));
    raw.put(b("ttl-put"), b("x"), 100);
    atomic.putIfAbsent(b("ttl-swap"), b("x"), 100);
    raw.batchPut(numbered("ttl-batch", 0, 3), 100);
    for (var key : List.of("ttl-put", "ttl-swap", "ttl-batch00000", "ttl-batch00002")) {
      assertEquals(90, raw.getKeyTTL(b(key)).orElseThrow(), 10, key);
    }
    assertEquals(Optional.of(0L), raw.getKeyTTL(b("ttl-ever")));
    raw.batchPut(numbered("ttl-batch", 0, 3), 1);
    Cluster.await("they expire", () -> raw.scanPrefix(b("ttl-batch")).isEmpty());
    assertEquals(Optional.empty(), raw.getKeyTTL(b("ttl-batch00002")));
  }

  @Test
  void regionsAreSplitWhereAskedAndScattered() throws Exception {
    raw.getSession().splitRegionAndScatter(bytes("cut1", "cut2", "cut3"));
    var region = session(conf -> {}).getRegionManager().getRegionByKey(b("cut2x"));
    assertEquals(List.of(b("cut2"), b("cut3")), List.of(region.getStartKey(), region.getEndKey()));
    assertFalse(cluster.clientLog().contains("failed to scatter"));
  }

  /** Batches are omitted: the client addresses them to a follower but sends them to the leader, which TiKV rejects too. */
  @Test
  void followersReadWhatWasJustWritten() {
    var follower = session(conf -> conf.setReplicaRead(TiConfiguration.ReplicaRead.FOLLOWER)).createRawClient();
    var region = follower.getSession().getRegionManager().getRegionByKey(b("follow"));
    assertNotEquals(region.getLeader(), region.getCurrentReplica());
    for (int i = 0; i < 10; i++) {
      raw.put(b("follow"), b("" + i));
      assertEquals(Optional.of(b("" + i)), follower.get(b("follow")));
      assertEquals(List.of("follow=" + i), text(follower.scanPrefix(b("follow"))));
    }
  }
}
