package io.ferrite.client;

import static org.junit.jupiter.api.Assertions.assertArrayEquals;
import static org.junit.jupiter.api.Assertions.assertEquals;

import java.nio.file.Files;
import java.nio.file.Path;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;

/** Tests how the native library is loaded from the jar. */
final class NativeTest {
    /** Loads the library, and ends like a process that is killed: without shutdown hooks. */
    public static void main(String[] args) {
        Native.handles();
        Runtime.getRuntime().halt(0);
    }

    @Test
    void aKilledProcessLeavesNoCopyInARelativeTemporaryDirectory(@TempDir Path directory) throws Exception {
        Path temporary = Files.createDirectory(directory.resolve("tmp"));
        String java = Path.of(System.getProperty("java.home"), "bin", "java").toString();
        ProcessBuilder program = new ProcessBuilder(
                java, "-Djava.io.tmpdir=tmp", "-cp", System.getProperty("java.class.path"), NativeTest.class.getName());
        assertEquals(0, program.directory(directory.toFile()).inheritIO().start().waitFor());
        assertArrayEquals(new String[0], temporary.toFile().list());
    }
}
