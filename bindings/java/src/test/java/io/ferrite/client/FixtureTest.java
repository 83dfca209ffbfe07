package io.ferrite.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNotEquals;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertSame;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.net.ConnectException;
import java.net.Socket;
import java.time.Duration;
import java.util.Map;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.RepeatedTest;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;

/** Tests the JUnit extension. {@code FERRITE_BIN} names the server. */
@ExtendWith(FerriteExtension.class)
final class FixtureTest {
    private static ThrowawayServer last;

    @RepeatedTest(2)
    void eachTestHasAnEmptyDatabase(ThrowawayServer server) throws Exception {
        last = server;
        try (RawClient client = RawClient.connect(server.endpoint(), Options.none().deadline(Duration.ofSeconds(30)))) {
            assertNull(client.get("greeting".getBytes()));
            client.put("greeting".getBytes(), "hello".getBytes());
        }
    }

    @Test
    void aFailedStartIsExplained(ThrowawayServer server) {
        last = server;
        IOException error = assertThrows(IOException.class, () -> ThrowawayServer.start("--keep"));
        assertTrue(error.getMessage().contains("reported no address"), error.getMessage());
    }

    @Test
    void aRunningServerIsSharedAndKeepsRunning(ThrowawayServer server) throws Exception {
        last = server;
        Map<String, String> environment = Map.of("FERRITE_TEST_ENDPOINT", server.endpoint(), "FERRITE_BIN", "/no/such/ferrite");
        try (ThrowawayServer shared = ThrowawayServer.start(environment)) {
            assertEquals(server.endpoint(), shared.endpoint());
            assertNotEquals(server.prefix(), shared.prefix());
        }
        eachTestHasAnEmptyDatabase(server);
    }

    @AfterEach
    void lifecycleMethodsShareTheServer(ThrowawayServer server) {
        assertSame(last, server);
    }

    @AfterAll
    static void theServerHasStopped() {
        String[] address = last.endpoint().split(":");
        assertThrows(ConnectException.class, () -> new Socket(address[0], Integer.parseInt(address[1])).close());
    }
}
