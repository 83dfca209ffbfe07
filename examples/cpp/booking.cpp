// The booking service of examples/README.md: `booking [ENDPOINT]`.
#include <ferrite/database.hpp>

#include <iostream>
#include <iterator>
#include <sstream>

using ferrite::check, ferrite::database, ferrite::mutation, ferrite::pack;
using std::string;

static string create(const database& db, const string& show, const string& seats) {
    auto key = pack("show", show);
    return db.try_apply({check::absent(key)}, {mutation::put(key, seats)}).get().value().committed ? "created" : "exists";
}

// The transaction is serializable, so it commits only if no seat was taken since it counted them.
static string hold(ferrite::txn& txn, const string& show, const string& customer, std::chrono::seconds ttl) {
    auto seats = txn.get(pack("show", show)).get().value();
    if (!seats) {
        return "no such show";
    }
    if (auto state = txn.get(pack("seat", show, customer)).get().value()) {
        return *state;
    }
    int taken = 0;
    auto count = [&](ferrite::pair_view) {
        taken++;
        return true;
    };
    txn.scan(pack("seat", show)).for_each(count).value();
    if (taken >= std::stoi(*seats)) {
        return "sold out";
    }
    txn.put(pack("seat", show, customer), "held", ttl).get().value();
    return "held";
}

// A put without a TTL makes the seat permanent.
static string confirm(const database& db, const string& show, const string& customer) {
    auto key = pack("seat", show, customer);
    return db.try_apply({check::exists(key)}, {mutation::put(key, "booked")}).get().value().committed ? "booked" : "no hold";
}

static string list(const database& db, const string& show) {
    string seats;
    auto add = [&](ferrite::pair_view seat) {
        string customer = std::get<string>(ferrite::unpack(seat.key).value().at(2));
        seats += (seats.empty() ? "" : " ") + customer + "=" + seat.value.str();
        return true;
    };
    db.scan(pack("seat", show)).for_each(add).value();
    return seats;
}

static string respond(const database& db, const std::vector<string>& words) {
    auto is = [&](const char* verb, std::size_t arguments) { return words.size() == 1 + arguments && words[0] == verb; };
    if (is("create", 2)) {
        return create(db, words[1], words[2]);
    }
    if (is("hold", 3)) {
        std::chrono::seconds ttl(std::stoi(words[3]));
        return db.run([&](ferrite::txn& txn) { return hold(txn, words[1], words[2], ttl); }).value();
    }
    if (is("confirm", 2)) {
        return confirm(db, words[1], words[2]);
    }
    return is("list", 1) ? list(db, words[1]) : "bad request";
}

int main(int count, char* arguments[]) try {
    database db = ferrite::open(count > 1 ? arguments[1] : "127.0.0.1:2379").get().value();
    for (string request; std::getline(std::cin, request);) {
        std::istringstream words(request);
        std::cout << respond(db, {std::istream_iterator<string>(words), {}}) << std::endl;
    }
} catch (const std::exception& error) {
    std::cerr << "booking: " << error.what() << "\n";
    return 1;
}
