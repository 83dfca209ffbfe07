// The driver for `cargo xtask bench interfaces`. benches/src/interfaces/job.rs describes it. Each caller is a thread that blocks.

#include <atomic>
#include <ferrite/database.hpp>
#include <format>
#include <fstream>
#include <iostream>
#include <sstream>
#include <thread>

namespace {

using ferrite::check, ferrite::mutation;
using number = std::uint64_t;

number changes(ferrite::watch& watch, number count) {
    number read = 0;
    for (number seen = 0; seen < count;) {
        ferrite::change_batch batch = watch.next().get().value();
        for (const ferrite::change_view& change : batch) {
            read += change.value.text().size();
        }
        seen += batch.size();
    }
    return read;
}

struct job {
    const ferrite::database& db;
    std::string_view pool;
    std::string call{}, prefix{}, after{};
    number callers{}, count{}, items{}, bytes{}, keys{}, start{};

    number at(number position) const { return position * 7919 % keys; }
    std::string key_of(number value) const { return std::format("{}{:06}", prefix, value); }
    std::string key(number position) const { return key_of(at(position)); }
    std::string_view value(number position) const { return pool.substr(101 * at(position), bytes); }

    number loop(number caller) const {
        std::optional<ferrite::watch> watch;
        if (call == "watch") {
            watch = db.watch(prefix).get().value();
        }
        number total = 0;
        for (number i = caller * count; i < (caller + 1) * count; i++) {
            total += read(start + i * items);
            total += watch ? changes(*watch, 1) : 0;
        }
        return total;
    }

    number read(number first) const {
        number total = 0;
        if (call == "get") {
            return db.get(key(first)).get().value()->size();
        } else if (call == "entry") {
            return db.get_entry(key(first)).get().value()->value.size();
        } else if (call == "many") {
            std::vector<std::string> owned;
            for (number j = 0; j < items; j++) {
                owned.push_back(key(first + j));
            }
            auto values = db.get_many(std::vector<ferrite::bytes_view>(owned.begin(), owned.end())).get().value();
            for (const auto& found : values) {
                total += found->size();
            }
        } else if (call == "snapshot") {
            auto snapshot = db.snapshot();
            for (number j = 0; j < items; j++) {
                total += snapshot.get(key(first + j)).get().value()->size();
            }
        } else if (call == "stale") {
            return db.stale_snapshot(prefix).get(key(first)).get().value()->size();
        } else if (call == "scan") {
            auto scan = db.scan({key_of(at(first) % (keys - items + 1)), prefix + ":"}, {.limit = items});
            scan.for_each([&](ferrite::pair_view pair) { return total += pair.value.text().size(), true; }).value();
        } else if (call == "timestamp") {
            db.timestamp().get().value();
        } else if (call == "holder") {
            db.holder(key(first)).get().value();
        } else if (call == "run") {
            auto update = [&](ferrite::txn& txn) {
                number size = txn.get(key(first)).get().value()->size();
                txn.put(key(first), value(first)).get().value();
                return size;
            };
            return db.run(update).value();
        } else if (call == "backlog") {
            auto watch = db.watch(prefix, "after=" + after).get().value();
            return changes(watch, items);
        } else {
            write(first);
        }
        return total;
    }

    void write(number first) const {
        if (call == "put" || call == "watch" || call == "delete") {
            db.put(key(first), value(first)).get().value();
        } else if (call == "expire") {
            db.put(key(first), value(first), std::chrono::hours(1)).get().value();
        } else if (call == "apply") {
            std::vector<mutation> puts;
            for (number j = 0; j < items; j++) {
                puts.push_back(mutation::put(key(first + j), value(first + j)));
            }
            db.apply({check::absent(prefix)}, puts).get().value();
        } else if (call == "add") {
            db.apply({}, {mutation::add(key(first), 1)}).get().value();
        } else if (call == "fill" || call == "clear") {
            db.run([&](ferrite::txn& txn) {
                for (number j = 0; j < items; j++) {
                    txn.put(key(first + j), value(first + j)).get().value();
                }
            }).value();
        } else if (call == "insert") {
            db.run([&](ferrite::txn& txn) { txn.insert(key(first), value(first)).get().value(); }).value();
        } else if (call == "protect") {
            db.run([&](ferrite::txn& txn) {
                txn.lock_keys(std::vector<ferrite::bytes_view>{prefix}).get().value();
                txn.put(key(first), value(first)).get().value();
            }).value();
        } else if (call == "lock" || call == "guard") {
            ferrite::lease lock = db.lock(key(first)).get().value();
            if (call == "guard") {
                db.run([&](ferrite::txn& txn) {
                    txn.guard(lock).get().value();
                    txn.put(prefix, value(first)).get().value();
                }).value();
            }
            lock.release().get().value();
        } else {
            throw std::invalid_argument(call);
        }
        if (call == "delete" || call == "insert") {
            db.remove(key(first)).get().value();
        } else if (call == "clear") {
            db.run([&](ferrite::txn& txn) { txn.remove_range(prefix).get().value(); }).value();
        }
    }
};

}  // namespace

int main(int, char** arguments) {
    auto db = ferrite::open(arguments[1]).get().value();
    std::string pool = (std::ostringstream() << std::ifstream(arguments[2]).rdbuf()).str();
    job job{db, pool};
    while (std::cin >> job.call >> job.callers >> job.count >> job.items >> job.bytes >> job.prefix >> job.keys >> job.start >> job.after) {
        if (job.call == "import" || job.call == "export") {
            std::cout << "-" << std::endl;
            continue;
        }
        std::atomic<number> read = 0;
        std::vector<std::jthread> others;
        for (number caller = 1; caller < job.callers; caller++) {
            others.emplace_back([&, caller] { read += job.loop(caller); });
        }
        read += job.loop(0);
        others.clear();
        std::cout << read << std::endl;
    }
}
