package io.ferrite.client;

import java.io.IOException;
import org.junit.jupiter.api.extension.AfterEachCallback;
import org.junit.jupiter.api.extension.ExtensionContext;
import org.junit.jupiter.api.extension.ParameterContext;
import org.junit.jupiter.api.extension.ParameterResolutionException;
import org.junit.jupiter.api.extension.ParameterResolver;

/**
 * A JUnit extension that gives each test an empty database, as a parameter of type {@link ThrowawayServer}. A test shares the
 * server with its {@code @BeforeEach} and {@code @AfterEach} methods. Only this class requires JUnit on the class path.
 */
public final class FerriteExtension implements ParameterResolver, AfterEachCallback {
    private static final ExtensionContext.Namespace NAMESPACE = ExtensionContext.Namespace.create(FerriteExtension.class);

    private final String[] flags;

    /** For {@code @ExtendWith}. */
    public FerriteExtension() {
        this(new String[0]);
    }

    private FerriteExtension(String[] flags) {
        this.flags = flags;
    }

    /** For {@code @RegisterExtension}: passes {@code flags} to {@code ferrite playground}. */
    public static FerriteExtension withFlags(String... flags) {
        return new FerriteExtension(flags.clone());
    }

    @Override
    public boolean supportsParameter(ParameterContext parameter, ExtensionContext context) {
        return parameter.getParameter().getType() == ThrowawayServer.class && context.getTestMethod().isPresent();
    }

    @Override
    public Object resolveParameter(ParameterContext parameter, ExtensionContext context) {
        ExtensionContext.Store store = context.getStore(NAMESPACE);
        if (store.get(ThrowawayServer.class) == null) {
            try {
                store.put(ThrowawayServer.class, ThrowawayServer.start(flags));
            } catch (IOException error) {
                throw new ParameterResolutionException(error.getMessage(), error);
            }
        }
        return store.get(ThrowawayServer.class);
    }

    @Override
    public void afterEach(ExtensionContext context) {
        if (context.getStore(NAMESPACE).remove(ThrowawayServer.class) instanceof ThrowawayServer server) {
            server.close();
        }
    }
}
