// The C++ program of the atomicity test; see bindings/conformance/src/atomicity/mod.rs. Each transaction has a thread, and waits
// both with get() and in coroutines.
#include <ferrite/database.hpp>

#include <cstdio>
#include <functional>
#include <iostream>
#include <sstream>
#include <thread>

namespace {

std::vector<std::string> split(const std::string& text, char separator) {
    std::vector<std::string> parts;
    std::istringstream stream(text);
    for (std::string part; std::getline(stream, part, separator);) {
        parts.push_back(part);
    }
    return parts;
}

template <class T>
std::string outcome_of(const ferrite::result<T>& result) {
    return result ? "ok" : std::string(result.error().name());
}

template <class T>
ferrite::task<std::string> await_outcome(ferrite::call<T> call) {
    co_return outcome_of(co_await call);
}

struct script {
    std::vector<std::string> outcomes;
    /// Each function stores the outcome of a `together` step.
    std::vector<std::function<void()>> unjoined;

    template <class T>
    void perform(const std::string& idiom, std::chrono::milliseconds pause, ferrite::call<T> call) {
        std::string outcome = "-";
        if (idiom == "together") {
            auto kept = std::make_shared<ferrite::call<T>>(std::move(call));
            unjoined.push_back([this, kept, at = outcomes.size()] { outcomes[at] = outcome_of(kept->get()); });
        } else if (idiom == "wait") {
            outcome = await_outcome(std::move(call)).get();
            std::this_thread::sleep_for(pause);
        } else if (idiom == "ignore") {
            std::this_thread::sleep_for(pause);
        } else {
            std::this_thread::sleep_for(idiom == "interrupt" ? std::chrono::milliseconds(0) : pause);
            call.cancel();
            outcome = idiom == "cancel" ? outcome_of(call.get()) : "cancelled";
        }
        outcomes.push_back(outcome);
    }
};

void transact(const ferrite::database& db, const std::string& request) {
    std::vector<std::string> words = split(request, ' ');
    auto field = [&](std::size_t at) { return split(words.at(at), '=').at(1); };
    std::string options = "deadline=" + field(2) + "ms,lock-wait=" + field(3) + "ms" + (field(4) == "1" ? ",pessimistic" : "");
    ferrite::txn txn = db.begin(options).get().value();
    script script;
    std::uint64_t savepoint = 0;
    for (const std::string& text : split(field(5), ',')) {
        std::vector<std::string> step = split(text, ':');
        const std::string &idiom = step.at(0), &operation = step.at(1), &key = step.at(2), &value = step.at(3);
        std::chrono::milliseconds pause(std::stoi(step.at(4)));
        if (operation == "put") {
            script.perform(idiom, pause, txn.put(key, value));
        } else if (operation == "insert") {
            script.perform(idiom, pause, txn.insert(key, value));
        } else if (operation == "lock") {
            script.perform(idiom, pause, txn.get_for_update(key));
        } else if (operation == "undo") {
            script.perform(idiom, pause, txn.rollback_to(savepoint));
        } else if (operation == "commit") {
            script.perform(idiom, pause, txn.commit());
        } else if (operation == "savepoint") {
            savepoint = txn.savepoint().get().value();
            script.outcomes.push_back("ok");
        } else {
            for (const auto& look : std::exchange(script.unjoined, {})) {
                look();
            }
            script.outcomes.push_back("ok");
        }
    }
    std::string response = words[0] + " ok outcomes=";
    for (const std::string& outcome : script.outcomes) {
        response += outcome + ",";
    }
    response.back() = '\n';
    std::fputs(response.c_str(), stdout);
    std::fflush(stdout);
}

}  // namespace

int main(int count, char* arguments[]) {
    auto db = ferrite::open(arguments[count - 1], "keyspace=DEFAULT,deadline=60s").get().value();
    for (std::string request; std::getline(std::cin, request);) {
        std::thread([&db, request] { transact(db, request); }).detach();
    }
}
