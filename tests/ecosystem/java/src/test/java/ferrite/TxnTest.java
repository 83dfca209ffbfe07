package ferrite;

import static ferrite.Pairs.*;
import static org.junit.jupiter.api.Assertions.*;
import static org.junit.jupiter.api.Assumptions.assumeTrue;

import java.util.*;
import java.util.stream.Stream;
import org.junit.jupiter.api.*;
import org.junit.jupiter.api.function.Executable;
import org.junit.jupiter.params.*;
import org.junit.jupiter.params.provider.EnumSource;
import org.tikv.common.*;
import org.tikv.common.TiConfiguration.*;
import org.tikv.common.util.*;
import org.tikv.txn.TwoPhaseCommitter;

/** Transactions, whose steps this client leaves to its caller. The prefixes `a` and `b` are in different regions. */
@ParameterizedClass
@EnumSource(ApiVersion.class)
class TxnTest {
  static final int PATIENCE_MS = 2_000;
  @Parameter ApiVersion api;
  Cluster cluster;
  TiSession session;

  @BeforeParameterizedClassInvocation
  void start(ApiVersion api) throws Exception {
    cluster = new Cluster("txn-" + api, "--api-version " + api.name().toLowerCase());
    session = cluster.txn(conf -> conf.setApiVersion(api));
    session.splitRegionAndScatter(bytes("b"));
  }

  @AfterParameterizedClassInvocation
  void stop() throws Exception {
    cluster.close();
  }

  long now() {
    return session.getTimestamp().getVersion();
  }

  static BackOffer patience() {
    return ConcreteBackOffer.newCustomBackOff(PATIENCE_MS);
  }

  /** Writes one value to the primary key `a-name` and to `b-name`. The empty value deletes. */
  class Txn {
    final long startTs = now();
    final TwoPhaseCommitter committer;
    final byte[] primary, secondary;

    Txn(String name, long ttlMs) {
      committer = new TwoPhaseCommitter(session, startTs, ttlMs);
      primary = b("a-" + name).toByteArray();
      secondary = b("b-" + name).toByteArray();
    }

    Txn prewrite(String value) {
      var bytes = b(value).toByteArray();
      committer.prewritePrimaryKey(patience(), primary, bytes);
      committer.prewriteSecondaryKeys(primary, List.of(new BytePairWrapper(secondary, bytes)).iterator(), PATIENCE_MS);
      return this;
    }

    long commitPrimary() {
      long commitTs = now();
      committer.commitPrimaryKey(patience(), primary, commitTs);
      return commitTs;
    }

    void commit() throws Exception {
      committer.commitSecondaryKeys(List.of(new ByteWrapper(secondary)).iterator(), commitPrimary(), PATIENCE_MS);
      committer.close();
    }
  }

  void write(String name, String value) throws Exception {
    new Txn(name, 20_000).prewrite(value).commit();
  }

  /** Reads the secondary key first, so that its lock must be resolved through the primary. */
  static void assertReads(String value, Snapshot snapshot, String name) {
    for (var key : List.of("b-" + name, "a-" + name)) assertEquals(value, snapshot.get(b(key)).toStringUtf8(), key);
  }

  /** The client retries every error until its backoff is exhausted, and then reports the error as a cause. */
  static void assertRejected(String reason, Executable step) {
    Throwable error = assertThrows(RuntimeException.class, step);
    var causes = Stream.iterate(error, Objects::nonNull, Throwable::getCause).toList().toString();
    assertTrue(causes.contains(reason), causes);
  }

  @Test
  void snapshotsKeepTheirVersions() throws Exception {
    write("versions", "old");
    var old = session.createSnapshot();
    write("versions", "new");
    var fresh = session.createSnapshot();
    write("versions", "");
    assertReads("old", old, "versions");
    assertReads("new", fresh, "versions");
    assertReads("", session.createSnapshot(), "versions");
    var found = old.batchGet(PATIENCE_MS, bytes("a-versions", "a-none", "b-versions"));
    assertEquals(List.of("old", "old"), found.stream().map(it -> new String(it.getValue())).toList());
  }

  @Test
  void scansSpanRegionsAndResolveLocks() throws Exception {
    assumeTrue(api.isV1(), "the client names no end of a scan, which TiKV refuses in API V2 as well");
    write("z1", "1");
    new Txn("z2", 20_000).prewrite("2").commitPrimary();
    var all = text(session.createKVClient().scan(b("a-z"), b("c"), now()));
    assertEquals(List.of("a-z1=1", "a-z2=2", "b-z1=1", "b-z2=2"), all.stream().filter(it -> it.contains("-z")).toList());
    assertEquals(List.of("b-z1=1", "b-z2=2"), text(session.createSnapshot().scanPrefix(b("b-z"))));
  }

  @Test
  void theLaterOfTwoWritersLoses() throws Exception {
    var slow = new Txn("conflict", 20_000);
    write("conflict", "quick");
    assertRejected("conflict {", () -> slow.prewrite("slow"));
    assertReads("quick", session.createSnapshot(), "conflict");
  }

  @Test
  void readersFinishACommit() {
    new Txn("half", 20_000).prewrite("there").commitPrimary();
    assertReads("there", session.createSnapshot(), "half");
    new Txn("half", 20_000).prewrite("again").commitPrimary();
    assertEquals(List.of("b-half=again"), text(session.createKVClient().batchGet(patience(), Arrays.asList(b("b-half")), now())));
  }

  @Test
  void aWriterRollsBackWhatWasAbandoned() throws Exception {
    var abandoned = new Txn("left", 300).prewrite("lost");
    write("left", "kept");
    assertRejected("KeyException", abandoned::commitPrimary);
    assertReads("kept", session.createSnapshot(), "left");
  }

  /** The client prewrites with a `min_commit_ts`, which a reader raises above its own timestamp. */
  @Test
  void readersPassALivingLock() throws Exception {
    write("living", "old");
    var writer = new Txn("living", 60_000).prewrite("new");
    var snapshot = session.createSnapshot();
    assertReads("old", snapshot, "living");
    writer.commit();
    assertReads("old", snapshot, "living");
    assertReads("new", session.createSnapshot(), "living");
  }

  @Test
  void aHeartbeatLengthensTheLifeOfALock() throws Exception {
    assumeTrue(api.isV1(), "the client leaves the keyspace out of a heartbeat's key");
    var txn = new Txn("beat", 1).prewrite("there");
    session.getRegionStoreClientBuilder().build(b("a-beat")).txnHeartBeat(patience(), b("a-beat"), txn.startTs, 60_000);
    assertReads("", session.createSnapshot(), "beat");
    txn.commit();
    assertReads("there", session.createSnapshot(), "beat");
  }

  @Test
  void followersReadWhatWasJustCommitted() throws Exception {
    var follower = cluster.txn(conf -> conf.setApiVersion(api).setReplicaRead(ReplicaRead.FOLLOWER));
    var region = follower.getRegionManager().getRegionByKey(b("a"));
    assertNotEquals(region.getLeader(), region.getCurrentReplica());
    for (int i = 0; i < 5; i++) {
      write("follow", "" + i);
      assertReads("" + i, follower.createSnapshot(), "follow");
    }
  }

  @Test
  void aTransactionOutlastsASplitAndANewLeader() throws Exception {
    var keyspace = api.isV2() ? " --keyspace 0" : "";
    var txn = new Txn("moved", 20_000).prewrite("there");
    cluster.ctl("region --txn --split-at a-m" + keyspace);
    cluster.moveLeader("--txn --key b-moved" + keyspace);
    txn.commit();
    assertReads("there", session.createSnapshot(), "moved");
  }

  @Test
  void aServiceHoldsTheSafePointBack() {
    long ts = now();
    assertTrue(session.getPDClient().updateServiceGCSafePoint("java", 60, ts, patience()) <= ts);
    assertTrue(session.getPDClient().updateServiceGCSafePoint("later", 60, now(), patience()) <= ts);
  }
}
