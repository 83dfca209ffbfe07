// Tests behavior that is specific to C++: blocking in a coroutine, reads that are destroyed, and the functions of a blocking run.
// The argument is the endpoint of a cluster.
#include <ferrite/database.hpp>

#include <cstdlib>
#include <iostream>
#include <thread>

namespace {

void check(bool condition, const char* expectation) {
    if (!condition) {
        std::cerr << "expected: " << expectation << "\n";
        std::exit(1);
    }
}

ferrite::task<ferrite::done> finish(ferrite::call<ferrite::done> call) { co_return (co_await call).value(); }

/// Continues on a library thread after `gate`, and then blocks for a call and a task that cannot complete.
ferrite::task<bool> block(ferrite::call<ferrite::done> gate, ferrite::txn& waiter) {
    (co_await gate).value();
    auto blocked = waiter.put("idiom/held", "").get();
    try {
        finish(waiter.put("idiom/held", "")).get();
    } catch (const ferrite::failed& failed) {
        co_return !blocked && blocked.error().message == failed.error().message;
    }
    co_return false;
}

void blocking_on_library_thread_fails(const ferrite::database& db) {
    auto begin = [&] { return db.begin("pessimistic").get().value(); };
    ferrite::txn holder = begin(), gatekeeper = begin(), waiter = begin();
    holder.put("idiom/held", "").get().value();
    gatekeeper.put("idiom/gate", "").get().value();
    ferrite::task<bool> task = block(waiter.put("idiom/gate", ""), waiter);
    gatekeeper.rollback().get().value();
    check(task.get(), "get() fails in a coroutine");
}

/// Destroys a read after it has had `attempt` milliseconds to complete, and cancels every second one first.
template <class T>
void abandon(ferrite::call<T> read, int attempt) {
    std::this_thread::sleep_for(std::chrono::milliseconds(attempt));
    if (attempt % 2 == 0) {
        read.cancel();
    }
}

void destroyed_reads_lose_nothing(const ferrite::database& db) {
    ferrite::watch watch = db.watch("idiom/read/").get().value();
    for (int attempt = 0; attempt < 10; attempt++) {
        std::string key = "idiom/read/" + std::to_string(attempt);
        ferrite::txn txn = db.begin().get().value();
        txn.put(key, "").get().value();
        txn.commit().get().value();

        abandon(watch.next(), 10 * attempt + attempt % 2);
        std::string changed;
        watch.for_each([&](const ferrite::change_batch& batch) { return batch.empty() || (changed = batch[0].key.str()).empty(); }).value();
        check(changed == key, "the watch delivers every change");

        ferrite::scan scan = db.snapshot().scan("idiom/read/");
        abandon(scan.next(1), attempt);
        int count = 0;
        scan.for_each([&](ferrite::pair_view) { return ++count > 0; }).value();
        check(count == attempt + 1, "the scan delivers every pair");
    }
}

void blocking_run_commits_only_a_function_that_succeeds(const ferrite::database& db) {
    int calls = 0;
    db.run([&](ferrite::txn& txn) {
        txn.get("idiom/run").get().value();
        if (calls++ == 0) {
            db.apply({}, {ferrite::mutation::put("idiom/run", "batch")}).get().value();
        }
        txn.put("idiom/run", "function").get().value();
    }).value();
    check(calls >= 2, "a conflict is retried");

    ferrite::result<ferrite::done> returned = db.run([](ferrite::txn& txn) {
        txn.put("idiom/run", "returned").get().value();
        return txn.insert("idiom/run", "").get();
    });
    check(!returned && returned.error().kind == ferrite::kind::exists, "a returned error fails the run");
    try {
        db.run([](ferrite::txn& txn) -> int {
            txn.put("idiom/run", "thrown").get().value();
            throw std::out_of_range("own");
        }).value();
        check(false, "the function's exception is rethrown");
    } catch (const std::out_of_range&) {
    }
    auto read = [](ferrite::txn& txn) { return txn.get("idiom/run").get().value().value(); };
    check(db.run(read).value() == "function", "a function that fails commits nothing");
}

void open_commits_only_after_all_results_were_retrieved(const ferrite::database& db) {
    for (bool is_kept : {false, true}) {
        std::vector<ferrite::call<ferrite::done>> kept;
        int calls = 0;
        auto run = db.run([&](ferrite::txn& txn) {
            calls++;
            auto put = txn.put("idiom/ignored", "");
            // Calls run in order, so the put has completed after this.
            txn.put("idiom/retrieved", "").get().value();
            if (is_kept) {
                kept.push_back(std::move(put));
            }
        });
        check(!run && run.error().reason == "incomplete" && calls == 1, "an ignored call fails the run without a retry");
    }
    auto values = db.get_many({"idiom/ignored", "idiom/retrieved"}).get().value();
    check(!values.at(0) && !values.at(1), "nothing was committed");
}

void open_throws_a_conflict_as_its_own_type(const ferrite::database& db) {
    ferrite::txn txn = db.begin().get().value();
    check(txn.scan({"idiom/a", "idiom/b"}).next().get().value().empty(), "the range is empty");
    db.put("idiom/a", "", std::chrono::minutes(1)).get().value();
    txn.put("idiom/b", "").get().value();
    try {
        txn.commit().get().value();
        check(false, "the commit conflicts");
    } catch (const ferrite::conflict_error&) {
    }
}

void pack_converts_the_types_of_a_program() {
    using namespace std::literals;
    ferrite::tuple key = ferrite::pack("a", "b"sv, -1, std::size_t{300}, true, nullptr, ferrite::pack(2U));
    check(ferrite::bytes_view(key).text() == "\2a\0\2b\0\x13\xfe\x16\1\x2c\x27\0\5\x15\2\0"sv, "the key has its bytes");
    check(std::get<std::int64_t>(key.at(3)) == 300, "an unsigned integer is an integer");
    try {
        ferrite::pack("\xff");
        check(false, "text must be UTF-8");
    } catch (const std::invalid_argument&) {
    }
}

}  // namespace

int main(int count, char* arguments[]) {
    auto db = ferrite::open(arguments[count - 1], "deadline=20s").get().value();
    blocking_on_library_thread_fails(db);
    destroyed_reads_lose_nothing(db);
    blocking_run_commits_only_a_function_that_succeeds(db);
    open_commits_only_after_all_results_were_retrieved(db);
    open_throws_a_conflict_as_its_own_type(db);
    pack_converts_the_types_of_a_program();
    db.close();
    check(db.timestamp().get().error().kind == ferrite::kind::closed, "a closed database rejects calls");
}
