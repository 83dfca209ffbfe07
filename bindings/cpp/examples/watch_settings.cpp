// Prints the settings, changes them, and prints the changes as the watch reports them: `watch_settings [ENDPOINTS]`.
#include <ferrite/database.hpp>
#include <iostream>

int main(int count, char* arguments[]) {
    auto db = ferrite::open(count > 1 ? arguments[1] : "127.0.0.1:2379", "deadline=20s").get().value();
    auto watch = db.watch("settings/", "snapshot").get().value();

    std::vector mutations = {ferrite::mutation::put("settings/color", "blue"), ferrite::mutation::remove("settings/size")};
    std::uint64_t commit_ts = db.apply({}, mutations).get().value().commit_ts;

    watch
        .for_each([&](const ferrite::change_batch& batch) {
            for (const ferrite::change_view& change : batch) {
                if (change.kind == ferrite::change_kind::put) {
                    std::cout << change.key.text() << " = " << change.value.text() << "\n";
                } else {
                    std::cout << change.key.text() << " was deleted\n";
                }
            }
            // A service would store the checkpoint, and resume with the option `after`.
            return batch.checkpoint_ts() < commit_ts;
        })
        .value();
}
