// Prints the settings, changes them, and prints the changes as the watch reports them: `watch_settings [ENDPOINTS]`.
#include <ferrite/client.hpp>
#include <iostream>

int main(int count, char* arguments[]) {
    auto txns = ferrite::txn_client::connect(count > 1 ? arguments[1] : "127.0.0.1:2379", "deadline=20s").get().value();
    auto watch = txns.watch_prefix("settings/", "snapshot").get().value();

    auto txn = txns.begin().get().value();
    txn.put("settings/color", "blue").get().value();
    txn.remove("settings/size").get().value();
    std::uint64_t commit_ts = txn.commit().get().value().value();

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
            return batch.checkpoint() < commit_ts;
        })
        .value();
}
