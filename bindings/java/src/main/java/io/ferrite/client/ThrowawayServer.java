package io.ferrite.client;

import java.io.BufferedReader;
import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.security.SecureRandom;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/**
 * An empty database for a test, on free ports, in a {@code ferrite} process that skips syncs. The server exits and deletes its
 * data when it is closed, or when this process dies. {@link FerriteExtension} manages one for each JUnit test.
 *
 * <p>If {@code FERRITE_TEST_ENDPOINT} names a running server, such as a container, tests share that one and its data instead.
 * Nothing is then started, stopped or deleted, and flags are ignored.
 */
public final class ThrowawayServer implements AutoCloseable {
    /** How long a server may take to start or to stop on an overloaded machine. */
    private static final long TIMEOUT_SECONDS = 60;
    private static final Pattern ENDPOINT = Pattern.compile("\"pd\":\"([^\"]+)\"");
    private static final String WITHOUT_BINARY =
            "install the server, set FERRITE_BIN to its path, or set FERRITE_TEST_ENDPOINT to a running one";

    /** Null for a server that was already running. */
    private final Process process;
    private final String endpoint;
    private final String prefix = String.format("test-%016x/", new SecureRandom().nextLong());

    private ThrowawayServer(Process process, String endpoint) {
        this.process = process;
        this.endpoint = endpoint;
    }

    /**
     * Starts the binary that {@code FERRITE_BIN} names, or else {@code ferrite} on {@code PATH}, and blocks until it serves.
     *
     * @param flags passed to {@code ferrite playground}, for example {@code "--api-version", "v2"}
     */
    public static ThrowawayServer start(String... flags) throws IOException {
        return start(System.getenv(), flags);
    }

    static ThrowawayServer start(Map<String, String> environment, String... flags) throws IOException {
        String running = environment.getOrDefault("FERRITE_TEST_ENDPOINT", "");
        if (!running.isEmpty()) {
            return new ThrowawayServer(null, running);
        }
        String named = environment.get("FERRITE_BIN");
        String binary = named == null || named.isEmpty() ? "ferrite" : named;
        List<String> command = new ArrayList<>(List.of(binary, "playground", "--throwaway", "--json"));
        command.addAll(List.of(flags));
        Process process;
        try {
            process = new ProcessBuilder(command).redirectError(ProcessBuilder.Redirect.INHERIT).start();
        } catch (IOException error) {
            throw new IOException("start " + binary + ": " + WITHOUT_BINARY, error);
        }
        try {
            Matcher address = ENDPOINT.matcher(readLine(process));
            if (!address.find()) {
                throw new IOException("start " + binary + ": the server reported no address; see its standard error");
            }
            return new ThrowawayServer(process, address.group(1));
        } catch (IOException error) {
            stop(process);
            throw error;
        }
    }

    /** Returns the {@code host:port} that clients connect to. */
    public String endpoint() {
        return endpoint;
    }

    /** Returns a key prefix that no other test has, even on a shared server. */
    public String prefix() {
        return prefix;
    }

    /** Stops the server, and waits until it has exited. An interrupt ends the wait, and the thread stays interrupted. */
    @Override
    public void close() {
        if (process != null) {
            stop(process);
        }
    }

    /** Returns the server's only line of output, or an empty string if it exits or times out first. */
    private static String readLine(Process process) throws IOException {
        CompletableFuture<Void> timeout = new CompletableFuture<>();
        timeout.completeOnTimeout(null, TIMEOUT_SECONDS, TimeUnit.SECONDS).thenRun(process.toHandle()::destroyForcibly);
        try (BufferedReader output = process.inputReader(StandardCharsets.UTF_8)) {
            return Objects.requireNonNullElse(output.readLine(), "");
        } finally {
            timeout.cancel(false);
        }
    }

    private static void stop(Process process) {
        process.destroy();
        try {
            if (!process.waitFor(TIMEOUT_SECONDS, TimeUnit.SECONDS)) {
                process.destroyForcibly().waitFor();
            }
        } catch (InterruptedException interrupt) {
            Thread.currentThread().interrupt();
        }
    }
}
