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

const ferrite::range todo = {.start = "queue/todo/", .end = "queue/todo0"};
const ferrite::range finished = {.start = "queue/done/", .end = "queue/done0"};

/// Runs the first task that no other worker has locked. Returns false if the queue is empty.
ferrite::task<bool> take_one(ferrite::transaction& txn, long worker) {
    auto scan = txn.scan({.start = todo.start, .end = todo.end, .limit = 32});
    auto page = (co_await scan.next()).value();
    for (ferrite::pair_view pair : page) {
        auto locked = co_await txn.get_for_update(pair.key);
        if (!locked && locked.error().kind == ferrite::kind::locked) {
            // Another worker has locked this task.
            continue;
        }
        auto task = std::move(locked).value();
        if (!task) {
            continue;
        }
        long input = example::number(*task);
        std::string record = finished.start.str() + std::string(pair.key.text().substr(todo.start.size()));
        (co_await txn.put(record, std::to_string(input * input) + " by worker " + std::to_string(worker))).value();
        (co_await txn.remove(pair.key)).value();
        co_return true;
    }
    co_return !page.empty();
}

ferrite::task<ferrite::done> work(ferrite::txn_client& txns, long worker) {
    for (bool is_left = true; is_left;) {
        auto run = txns.run([worker](ferrite::transaction& txn) { return take_one(txn, worker); }, "pessimistic,lock-wait=no");
        is_left = (co_await run).value();
    }
    co_return {};
}

/// Adds all tasks, and deletes those of an earlier run.
void add(ferrite::transaction& txn, long tasks) {
    txn.remove_range(todo.start, todo.end).get().value();
    txn.remove_range(finished.start, finished.end).get().value();
    for (long task = 0; task < tasks; task++) {
        txn.put(todo.start.str() + example::digits(task, 6), std::to_string(task)).get().value();
    }
}

}  // namespace

int main(int count, char* arguments[]) {
    example::flags flags(count, arguments, {{"--tasks", 100}, {"--workers", 8}});
    auto txns = ferrite::txn_client::connect(flags.pd(), flags.options()).get().value();
    txns.run([&](ferrite::transaction& txn) { add(txn, flags.number("--tasks")); }).value();
    std::vector<ferrite::task<ferrite::done>> workers;
    for (long worker = 0; worker < flags.number("--workers"); worker++) {
        workers.push_back(work(txns, worker));
    }
    for (auto& worker : workers) {
        worker.get();
    }
    long records = 0, left = 0;
    std::set<std::string> by;
    ferrite::snapshot snapshot = txns.snapshot();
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
