// A transactional task queue for many workers. Each task completes exactly once, even if a worker crashes.
// The workers are coroutines.
//
//     task_queue [--pd ADDRESSES] [--ca FILE --cert FILE --key FILE] [--tasks N] [--workers N]
//
// Tasks are stored under `queue/todo/`. A worker locks one, and moves it to `queue/done/` in the transaction that writes
// its result. No other worker can therefore complete it.
#include <set>
#include <vector>

#include "example.hpp"

namespace {

const std::string todo = "queue/todo/", finished = "queue/done/";

/// Runs the first task that no other worker has locked. Returns false if the queue is empty.
ferrite::task<bool> take_one(ferrite::txn& txn, long worker) {
    auto scan = txn.scan(todo, {.limit = 32});
    auto page = (co_await scan.next()).value();
    std::uint64_t savepoint = (co_await txn.savepoint()).value();
    for (ferrite::pair_view pair : page) {
        auto locked = co_await txn.get_for_update(pair.key);
        if (!locked && locked.error().kind == ferrite::kind::locked) {
            // Another worker has locked this task. The failed lock would fail the commit.
            (co_await txn.rollback_to(savepoint)).value();
            continue;
        }
        auto task = std::move(locked).value();
        if (!task) {
            continue;
        }
        long input = example::number(*task);
        std::string record = finished + std::string(pair.key.text().substr(todo.size()));
        (co_await txn.put(record, std::to_string(input * input) + " by worker " + std::to_string(worker))).value();
        (co_await txn.remove(pair.key)).value();
        co_return true;
    }
    co_return !page.empty();
}

ferrite::task<ferrite::done> work(ferrite::database& db, long worker) {
    // The lock protects a task. A serializable scan would conflict with every other worker.
    const std::string options = "pessimistic,lock-wait=no,serializable=false";
    for (bool is_left = true; is_left;) {
        auto run = db.run([worker](ferrite::txn& txn) { return take_one(txn, worker); }, options);
        is_left = (co_await run).value();
    }
    co_return {};
}

/// Adds all tasks, and deletes those of an earlier run.
void add(ferrite::txn& txn, long tasks) {
    txn.remove_range(todo).get().value();
    txn.remove_range(finished).get().value();
    for (long task = 0; task < tasks; task++) {
        txn.put(todo + example::digits(task, 6), std::to_string(task)).get().value();
    }
}

}  // namespace

int main(int count, char* arguments[]) {
    example::flags flags(count, arguments, {{"--tasks", 100}, {"--workers", 8}});
    auto db = ferrite::open(flags.pd(), flags.options()).get().value();
    db.run([&](ferrite::txn& txn) { add(txn, flags.number("--tasks")); }).value();
    std::vector<ferrite::task<ferrite::done>> workers;
    for (long worker = 0; worker < flags.number("--workers"); worker++) {
        workers.push_back(work(db, worker));
    }
    for (auto& worker : workers) {
        worker.get();
    }
    long records = 0, left = 0;
    std::set<std::string> by;
    ferrite::view snapshot = db.snapshot();
    snapshot.scan(finished)
        .for_each([&](ferrite::pair_view pair) {
            by.insert(std::string(pair.value.text().substr(pair.value.text().rfind(' '))));
            return ++records;
        })
        .value();
    snapshot.scan(todo).for_each([&](ferrite::pair_view) { return ++left; }).value();
    example::expect(records == flags.number("--tasks") && left == 0, "each task is done and none is left");
    std::cout << records << " tasks done once each, by " << by.size() << " workers\n";
}
