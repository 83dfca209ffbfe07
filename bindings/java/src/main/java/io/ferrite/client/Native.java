package io.ferrite.client;

import java.io.IOException;
import java.io.InputStream;
import java.io.OutputStream;
import java.nio.ByteBuffer;
import java.nio.file.Files;
import java.nio.file.Path;

/** The native library; see bindings/java/native/src/lib.rs. */
final class Native {
    static {
        load();
    }

    private Native() {}

    /** Loads the library from the path in the property {@code ferrite.client.library}, or else from the jar. */
    @SuppressWarnings("restricted")
    private static void load() {
        String given = System.getProperty("ferrite.client.library");
        if (given != null) {
            System.load(Path.of(given).toAbsolutePath().toString());
            return;
        }
        String name = System.mapLibraryName("ferrite_client_java");
        String within = "/native/" + platform() + "/" + name;
        try (InputStream library = Native.class.getResourceAsStream(within)) {
            if (library == null) {
                throw new UnsatisfiedLinkError(
                        "this jar contains no native library for " + platform() + ": build one and set -Dferrite.client.library=<path>");
            }
            Path copy = Files.createTempFile("ferrite-client-", name).toAbsolutePath();
            try {
                // Writing to the existing file keeps it private to this user.
                try (OutputStream output = Files.newOutputStream(copy)) {
                    library.transferTo(output);
                }
                System.load(copy.toString());
            } finally {
                // A loaded library needs no file, and a process that is killed could not delete it later.
                Files.deleteIfExists(copy);
            }
        } catch (IOException error) {
            throw new UnsatisfiedLinkError("failed to extract the native library from the jar: " + error);
        }
    }

    private static String platform() {
        String os = System.getProperty("os.name").toLowerCase().startsWith("linux") ? "linux" : System.getProperty("os.name");
        String arch = System.getProperty("os.arch").equals("amd64") ? "x86_64" : System.getProperty("os.arch");
        return os + "-" + arch;
    }

    static native byte[] submit(long handle, byte operation, long id, ByteBuffer arguments, int length);

    static native void submitAll(ByteBuffer operations, int length);

    static native byte[] call(long handle, byte operation, ByteBuffer arguments, int length, boolean isInterrupted);

    /** {@link #call} polls this while it waits. */
    static boolean isInterrupted() {
        return Thread.currentThread().isInterrupted();
    }

    static native byte[] poll();

    static native void cancel(long id);

    static native void free(long handle);

    static native long handles();
}
