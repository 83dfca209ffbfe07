import io.ferrite.client.Change;
import io.ferrite.client.Database;
import io.ferrite.client.Mutation;
import io.ferrite.client.Options;
import io.ferrite.client.Watch;
import io.ferrite.client.WatchOptions;
import java.time.Duration;
import java.util.List;

/**
 * Prints the settings, changes them, and prints the changes as the watch reports them:
 * {@code java -cp ferrite-client.jar WatchSettings.java [ENDPOINTS]}.
 */
public final class WatchSettings {
    public static void main(String[] args) throws Exception {
        String endpoints = args.length > 0 ? args[0] : "127.0.0.1:2379";
        try (Database db = Database.open(endpoints, Options.none().deadline(Duration.ofSeconds(20)));
                Watch watch = db.watch(WatchOptions.prefix("settings/").withSnapshot())) {
            List<Mutation> mutations = List.of(Mutation.put("settings/color", "blue"), Mutation.delete("settings/size"));
            long commitTs = db.apply(List.of(), mutations).commitTs();

            watch.forEach(batch -> {
                for (Change change : batch.changes()) {
                    String what = change.kind() == Change.Kind.PUT ? " = " + change.text() : " was deleted";
                    System.out.println(change.keyText() + what);
                }
                // A service would store the checkpoint, and resume with WatchOptions.after.
                return batch.checkpointTs() < commitTs;
            });
        }
    }
}
