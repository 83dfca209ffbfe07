// An inventory with pessimistic locks. Concurrent buyers never buy the same item twice.
//
//     inventory [--pd ADDRESSES] [--ca FILE --cert FILE --key FILE] [--stock N] [--buyers N]
#include <algorithm>
#include <array>
#include <atomic>
#include <thread>
#include <vector>

#include "example.hpp"

namespace {

constexpr std::array<const char*, 2> items = {"inventory/apples", "inventory/pears"};
const std::string sold = "inventory/sold/";

/// Buys one of each item, or nothing.
bool buy(ferrite::txn& txn, long buyer) {
    std::array<long, items.size()> stock{};
    // All buyers lock the items in the same order, which prevents deadlocks.
    for (std::size_t at = 0; at < items.size(); at++) {
        auto found = txn.get_for_update(items[at]).get().value();
        stock[at] = found ? example::number(*found) : 0;
    }
    if (*std::min_element(stock.begin(), stock.end()) == 0) {
        return false;
    }
    for (std::size_t at = 0; at < items.size(); at++) {
        txn.put(items[at], std::to_string(stock[at] - 1)).get().value();
    }
    txn.insert(sold + example::digits(buyer, 6), "one of each").get().value();
    return true;
}

/// Resets the stock, and deletes the sales of an earlier run.
void fill(ferrite::txn& txn, long stock) {
    txn.remove_range(sold).get().value();
    for (const char* item : items) {
        txn.put(item, std::to_string(stock)).get().value();
    }
}

}  // namespace

int main(int count, char* arguments[]) {
    example::flags flags(count, arguments, {{"--stock", 20}, {"--buyers", 32}});
    long stock = flags.number("--stock"), buyers = flags.number("--buyers");
    auto db = ferrite::open(flags.pd(), flags.options()).get().value();
    db.run([&](ferrite::txn& txn) { fill(txn, stock); }).value();

    std::atomic<long> next = 0, served = 0;
    {
        std::vector<std::jthread> threads;
        for (int at = 0; at < 8; at++) {
            threads.emplace_back([&] {
                for (long buyer = next++; buyer < buyers; buyer = next++) {
                    served += db.run([&](ferrite::txn& txn) { return buy(txn, buyer); }, "pessimistic").value();
                }
            });
        }
    }
    long records = 0;
    ferrite::view snapshot = db.snapshot();
    snapshot.scan(sold).for_each([&](ferrite::pair_view) { return ++records; }).value();
    example::expect(served == std::min(stock, buyers) && records == served, "as many are sold as there were, each to one buyer");
    for (const char* item : items) {
        auto left = snapshot.get(item).get().value();
        example::expect(left && example::number(*left) == stock - records, "what is left and what is sold is what there was");
    }
    std::cout << served << " of " << buyers << " buyers served, " << stock - records << " of each left\n";
}
