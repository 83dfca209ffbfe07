package ferrite;

import static org.junit.jupiter.api.Assertions.*;

import java.io.File;
import java.lang.ProcessBuilder.Redirect;
import java.nio.file.*;
import java.util.*;
import java.util.concurrent.*;
import java.util.function.Consumer;
import java.util.logging.*;
import java.util.stream.Stream;
import org.tikv.common.*;
import org.tikv.shade.com.fasterxml.jackson.databind.*;

/** A playground and its client sessions. Closing it stops them all, and fails if a server has logged an error. */
final class Cluster implements AutoCloseable {
  private static final String FERRITE = Objects.requireNonNull(System.getenv("FERRITE"), "FERRITE names the binary");
  private static final ObjectMapper JSON = new ObjectMapper();

  static {
    Runtime.getRuntime().addShutdownHook(new Thread(() -> ProcessHandle.current().children().forEach(ProcessHandle::destroy)));
    LogManager.getLogManager().reset();
  }

  private final List<TiSession> sessions = new ArrayList<>();
  private final File serverLog;
  private final Path clientLog;
  private final Handler handler;
  private final Process playground;
  private final JsonNode addresses;

  Cluster(String name, String options) throws Exception {
    var logs = Files.createDirectories(Path.of("logs"));
    serverLog = logs.resolve(name + "-server.log").toFile();
    clientLog = logs.resolve(name + "-client.log");
    Files.deleteIfExists(serverLog.toPath());
    handler = new FileHandler(clientLog.toString());
    handler.setFormatter(new SimpleFormatter());
    Logger.getLogger("").addHandler(handler);
    playground = start("playground --free-ports --json " + options);
    addresses = JSON.readTree(Objects.requireNonNull(playground.inputReader().readLine(), "no playground, see " + serverLog));
  }

  /** Runs `ferrite` with the words of the command, followed by arguments that may contain spaces. */
  Process start(String command, String... more) throws Exception {
    var words = Stream.of(new String[] {FERRITE}, command.split(" +"), more).flatMap(Stream::of).toList();
    return new ProcessBuilder(words).redirectError(Redirect.appendTo(serverLog)).start();
  }

  String pd() {
    return addresses.get("pd").asText();
  }

  TiSession raw(Consumer<TiConfiguration> change) {
    return session(TiConfiguration.createRawDefault(pd()), change);
  }

  TiSession txn(Consumer<TiConfiguration> change) {
    return session(TiConfiguration.createDefault(pd()), change);
  }

  private TiSession session(TiConfiguration conf, Consumer<TiConfiguration> change) {
    if (addresses.hasNonNull("tls")) {
      conf.setTlsEnable(true);
      conf.setTrustCertCollectionFile(addresses.at("/tls/ca").asText());
      conf.setKeyCertChainFile(addresses.at("/tls/cert").asText());
      conf.setKeyFile(addresses.at("/tls/key").asText());
    }
    change.accept(conf);
    var session = TiSession.create(conf);
    sessions.add(session);
    return session;
  }

  /** Returns the lines that `ferrite ctl` prints. The command must succeed. */
  List<JsonNode> ctl(String command) throws Exception {
    var ctl = start("ctl --json --pd-addr " + pd() + " " + command);
    // IDs and timestamps are strings, but the tests compare them as numbers.
    var text = new String(ctl.getInputStream().readAllBytes()).replaceAll("\"(\\d+)\"", "$1");
    var lines = JSON.readerFor(JsonNode.class).<JsonNode>readValues(text).readAll();
    assertEquals(0, ctl.waitFor(), "ctl " + command + ", see " + serverLog);
    return lines;
  }

  /** Transfers the leadership of the region that these options of `ctl region` select. */
  void moveLeader(String which) throws Exception {
    var region = ctl("region " + which).get(0);
    var voters = region.get("voters");
    moveLeader(region.get("id"), voters.get(voters.get(0).equals(region.get("leader")) ? 1 : 0));
  }

  void moveLeader(JsonNode id, JsonNode store) throws Exception {
    // Otherwise PD may move the leader back before the test has observed the transfer.
    ctl("placement scheduler balance off");
    await("region " + id + " is at rest with a copy on " + store, () -> {
      var region = ctl("region " + id).get(0);
      return votes(store, region) && region.get("pending").isEmpty() && ctl("placement operator").isEmpty();
    });
    ctl("placement operator add transfer-leader " + id + " " + store);
    await("store " + store + " leads", () -> ctl("region " + id).get(0).get("leader").equals(store));
  }

  static boolean votes(JsonNode store, JsonNode region) {
    return JSON.convertValue(region.get("voters"), List.class).contains(store.numberValue());
  }

  void movePdLeader() throws Exception {
    var follower = ctl("member").stream().filter(it -> it.get("role").asText().equals("follower")).findFirst();
    ctl("member transfer-leader " + follower.orElseThrow().get("name").asText());
  }

  /** Returns the client's log, which reports failures that the client hides from its caller. */
  String clientLog() throws Exception {
    return Files.readString(clientLog);
  }

  static void await(String what, Callable<Boolean> done) throws Exception {
    for (long end = System.nanoTime() + TimeUnit.SECONDS.toNanos(20); !done.call(); Thread.sleep(100)) {
      assertTrue(System.nanoTime() < end, "waited in vain until " + what);
    }
  }

  @Override
  public void close() throws Exception {
    try {
      for (var session : sessions) session.close();
    } finally {
      Logger.getLogger("").removeHandler(handler);
      handler.close();
      playground.destroy();
      if (!playground.waitFor(20, TimeUnit.SECONDS)) playground.destroyForcibly();
    }
    var errors = Files.readAllLines(serverLog.toPath()).stream().filter(it -> it.matches(".*( ERROR |panicked).*"));
    assertEquals(List.of(), errors.toList());
    assertFalse(clientLog().contains("UNIMPLEMENTED"), "the client called what is not there, see " + clientLog);
  }
}
