// The protocol of the conformance runner; see bindings/conformance/src/protocol.rs. Each operation runs as a coroutine. The
// runner is one source file, so this header has definitions.
#pragma once

#include <ferrite/client.hpp>
#include <ferrite/database.hpp>

#include <condition_variable>
#include <functional>
#include <iostream>
#include <map>
#include <mutex>
#include <sstream>

namespace runner {

using line = std::map<std::string, std::string>;
using handle = std::variant<std::shared_ptr<ferrite::raw_client>, std::shared_ptr<ferrite::watch>, std::shared_ptr<ferrite::lease>,
                            std::shared_ptr<ferrite::database>, std::shared_ptr<ferrite::view>, std::shared_ptr<ferrite::txn>>;

std::mutex guard;
std::map<std::string, handle> handles;
std::map<std::string, std::function<void()>> cancels;
int under_way = 0;
std::condition_variable idle;

handle find(const std::string& name) {
    std::lock_guard lock(guard);
    return handles.at(name);
}

// The previous handle of that name is destroyed outside the lock.
void store(const std::string& name, handle kept) {
    std::lock_guard lock(guard);
    handles[name].swap(kept);
}

void say(const std::string& text) {
    std::lock_guard lock(guard);
    std::cout << text << std::endl;
}

std::string hex(std::string_view bytes) {
    static const char digits[] = "0123456789abcdef";
    std::string text;
    for (unsigned char byte : bytes) {
        text += digits[byte >> 4];
        text += digits[byte & 15];
    }
    return text;
}

std::string unhex(const std::string& text) {
    std::string bytes;
    for (std::size_t at = 0; at + 1 < text.size(); at += 2) {
        bytes += static_cast<char>(std::stoi(text.substr(at, 2), nullptr, 16));
    }
    return bytes;
}

std::vector<std::string> list(const std::string& text, char separator = ',') {
    std::vector<std::string> items;
    std::istringstream stream(text);
    for (std::string item; std::getline(stream, item, separator);) {
        items.push_back(item);
    }
    return items;
}

std::string get(const line& line, const std::string& name) {
    auto found = line.find(name);
    return found == line.end() ? "" : found->second;
}

// The decoded arguments of a request.
struct arguments {
    std::string key, value, start, end, expected, wanted;
    bool has_expected, has_wanted;
    std::vector<std::string> key_bytes;
    std::vector<std::pair<std::string, std::string>> pair_bytes;
    std::vector<ferrite::bytes_view> keys;
    std::vector<ferrite::pair_view> pairs;
    std::optional<std::chrono::milliseconds> ttl;
    std::chrono::milliseconds deadline{0};
    std::optional<std::uint64_t> ts;

    explicit arguments(const line& line)
        : key(unhex(get(line, "key"))), value(unhex(get(line, "value"))), start(unhex(get(line, "start"))),
          end(unhex(get(line, "end"))), expected(unhex(get(line, "expected"))), wanted(unhex(get(line, "new"))),
          has_expected(line.contains("expected")), has_wanted(line.contains("new")) {
        for (const std::string& text : list(get(line, "keys"))) {
            key_bytes.push_back(unhex(text));
        }
        for (const std::string& text : list(get(line, "pairs"))) {
            std::size_t colon = text.find(':');
            pair_bytes.emplace_back(unhex(text.substr(0, colon)), unhex(text.substr(colon + 1)));
        }
        keys.assign(key_bytes.begin(), key_bytes.end());
        for (const auto& [key, value] : pair_bytes) {
            pairs.push_back({key, value});
        }
        if (line.contains("ttl_ms")) {
            ttl = std::chrono::milliseconds(std::stoll(get(line, "ttl_ms")));
        }
        if (line.contains("deadline_ms")) {
            deadline = std::chrono::milliseconds(std::stoll(get(line, "deadline_ms")));
        }
        if (line.contains("ts")) {
            ts = std::stoull(get(line, "ts"));
        }
    }
};

std::string text_of(const ferrite::done&) { return ""; }
std::string text_of(const std::optional<ferrite::value>& value) { return value ? " value=" + hex(*value) : ""; }
std::string text_of(const std::optional<std::string>& value) { return value ? " value=" + hex(*value) : ""; }
std::string text_of(const ferrite::swapped& swap) {
    return std::string(" swapped=") + (swap.done ? "true" : "false") + text_of(swap.previous);
}
std::string text_of(const ferrite_checksum& sum) { return " number=" + std::to_string(sum.pairs); }
std::string text_of(std::uint64_t number) { return " number=" + std::to_string(number); }
std::string text_of(const std::optional<std::uint64_t>& number) { return number ? text_of(*number) : ""; }
std::string text_of(const ferrite::lifetime& lifetime) {
    if (!lifetime.left) {
        return " ttl=missing";
    }
    return " ttl=" + (*lifetime.left == ferrite::lifetime::forever ? "forever" : std::to_string(lifetime.left->count()));
}
void add(std::string& text, ferrite::pair_view pair) {
    text += (text.empty() ? "" : ",") + hex(pair.key) + ":" + hex(pair.value);
}
std::string text_of(const ferrite::pairs& pairs) {
    std::string text;
    for (ferrite::pair_view pair : pairs) {
        add(text, pair);
    }
    return " pairs=" + text;
}

std::string millis(std::optional<ferrite::time_ms> time) { return std::to_string(time ? time->time_since_epoch().count() : 0); }
void add(std::string& text, const ferrite::entry& entry) {
    add(text, ferrite::pair_view{entry.key, entry.value});
    text.append(":").append(std::to_string(entry.commit_ts)).append(":").append(millis(entry.expires_at));
}
std::string text_of(const std::vector<ferrite::entry>& entries) {
    std::string text;
    for (const ferrite::entry& entry : entries) {
        add(text, entry);
    }
    return " entries=" + text;
}
std::string text_of(const std::optional<ferrite::entry>& entry) {
    return entry ? text_of(std::vector<ferrite::entry>(1, *entry)) : " entries=";
}
std::string text_of(const ferrite::committed& committed) {
    std::string text;
    for (std::int64_t counter : committed.counters) {
        text += text.empty() ? "" : ",";
        text += std::to_string(counter);
    }
    return text_of(committed.commit_ts) + " counters=" + text;
}
std::string failed_text(const auto& failed) { return " failed=" + std::to_string(failed.failed_check) + text_of(failed.current); }
std::string text_of(const ferrite::applied& applied) {
    return applied.committed ? text_of(ferrite::committed{applied.commit_ts, applied.counters}) : failed_text(applied);
}
std::string text_of(const ferrite::outcome& outcome) {
    static const char* const states[] = {"", "committed", "rolled_back", "too_old"};
    return std::string(" outcome=") + states[static_cast<int>(outcome.state)] + text_of(outcome.commit_ts);
}

std::string text_of(const ferrite::change_batch& batch) {
    static const char* const kinds[] = {"put", "delete", "delete_range", "ingest"};
    std::string text;
    for (const ferrite::change_view& change : batch) {
        text += std::string(text.empty() ? "" : ",") + kinds[static_cast<int>(change.kind)] + ":" + hex(change.key) + ":" +
                hex(change.end_key) + ":" + hex(change.value) + ":" + (change.old_value ? hex(*change.old_value) : "-") + ":" +
                std::to_string(change.commit_ts) + ":" + std::to_string(change.start_ts) + ":" + millis(change.expires_at);
        text.append(change.is_expiry ? ":1" : ":0");
    }
    return text_of(batch.checkpoint_ts()) + " checkpoint=" + batch.checkpoint().value_or("") +
           " snapshot=" + (batch.is_snapshot() ? "true" : "false") + " changes=" + text;
}

std::string text_of(const ferrite::error& error) {
    return " error class=" + std::string(error.name()) + " retryable=" + (error.retryable ? "true" : "false") + " hint=" +
           hex(error.hint) + " message=" + hex(error.message) + " reason=" + error.reason +
           (error.token ? " token=" + *error.token : "") + (error.kind == ferrite::kind::check_failed ? failed_text(error) : "");
}

// A detached coroutine, whose result is not awaited.
struct detached {
    struct promise_type {
        detached get_return_object() { return {}; }
        std::suspend_never initial_suspend() noexcept { return {}; }
        std::suspend_never final_suspend() noexcept { return {}; }
        void return_void() {}
        void unhandled_exception() { std::terminate(); }
    };
};

// Counts an operation as in flight.
void begun() {
    std::lock_guard lock(guard);
    under_way++;
}

void ended(const std::string& id, const std::string& text) {
    {
        std::lock_guard lock(guard);
        cancels.erase(id);
    }
    say(id + text);
    std::lock_guard lock(guard);
    under_way--;
    idle.notify_all();
}

// Responds when the call completes. `keep` consumes its value, and returns the text of the response.
template <class T, class F>
detached answer(std::string id, ferrite::call<T> call, F keep) {
    begun();
    {
        std::lock_guard lock(guard);
        cancels[id] = [&call] { call.cancel(); };
    }
    ferrite::result<T> result = co_await call;
    {
        // The call lives until the coroutine ends.
        std::lock_guard lock(guard);
        cancels.erase(id);
    }
    ended(id, result ? " ok" + keep(*result) : text_of(result.error()));
}

template <class T>
void answer(const std::string& id, ferrite::call<T> call) {
    answer(id, std::move(call), [](const T& value) { return text_of(value); });
}

template <class T>
auto keeping(const std::string& name) {
    return [name](T& opened) {
        std::string text;
        if constexpr (std::is_same_v<T, ferrite::watch>) text = text_of(opened.start_ts()) + " checkpoint=" + opened.start().value_or("");
        if constexpr (std::is_same_v<T, ferrite::lease>) text = text_of(opened.token());
        store(name, std::make_shared<T>(std::move(opened)));
        return text;
    };
}

detached answer_scan(std::string id, ferrite::scan scan, std::size_t stop) {
    begun();
    std::string text;
    std::size_t count = 0;
    for (;;) {
        ferrite::result<ferrite::pairs> page = co_await scan.next();
        if (!page) {
            ended(id, text_of(page.error()));
            co_return;
        }
        for (ferrite::pair_view pair : *page) {
            add(text, pair);
            if (++count == stop) {
                break;
            }
        }
        if (page->empty() || count == stop) {
            break;
        }
    }
    ended(id, " ok pairs=" + text);
}

ferrite::time_ms time_ms_of(const std::string& text) { return ferrite::time_ms(std::chrono::milliseconds(std::stoll(text))); }

std::shared_ptr<ferrite::lease> lease_of(const line& line, const std::string& name = "lease") {
    return std::get<std::shared_ptr<ferrite::lease>>(find(get(line, name)));
}

ferrite::check check_of(const std::vector<std::string>& fields) {
    std::string kind = fields.at(0), key = unhex(fields.at(1));
    if (kind == "exists") return ferrite::check::exists(key);
    if (kind == "absent") return ferrite::check::absent(key);
    if (kind == "value") return ferrite::check::value(key, unhex(fields.at(2)));
    if (kind == "at_least") return ferrite::check::at_least(key, std::stoll(unhex(fields.at(2))));
    if (kind == "at_most") return ferrite::check::at_most(key, std::stoll(unhex(fields.at(2))));
    return ferrite::check::commit_ts(key, std::stoull(fields.at(3)));
}

ferrite::mutation mutation_of(const std::vector<std::string>& fields) {
    std::string kind = fields.at(0), key = unhex(fields.at(1));
    std::int64_t operand = std::stoll(fields.at(3));
    ferrite::mutation mutation = kind == "put"      ? ferrite::mutation::put(key, unhex(fields.at(2)))
                                 : kind == "keep"   ? ferrite::mutation::put_keeping_ttl(key, unhex(fields.at(2)))
                                 : kind == "delete" ? ferrite::mutation::remove(key)
                                 : kind == "add"    ? ferrite::mutation::add(key, operand)
                                 : kind == "min"    ? ferrite::mutation::min(key, operand)
                                                    : ferrite::mutation::max(key, operand);
    if (fields.at(4) != "0") return std::move(mutation).with_ttl(std::chrono::milliseconds(std::stoll(fields.at(4))));
    if (fields.at(5) != "0") return std::move(mutation).until(time_ms_of(fields.at(5)));
    return mutation;
}

std::vector<ferrite::check> checks_of(const line& line) {
    std::vector<ferrite::check> checks;
    for (const std::string& text : list(get(line, "checks"))) {
        checks.push_back(check_of(list(text, ':')));
    }
    if (line.contains("lease")) {
        checks.push_back(lease_of(line)->guard());
    }
    return checks;
}

std::vector<ferrite::mutation> mutations_of(const line& line) {
    std::vector<ferrite::mutation> mutations;
    for (const std::string& text : list(get(line, "mutations"))) {
        mutations.push_back(mutation_of(list(text, ':')));
    }
    return mutations;
}

// Serves operations from standard input until it ends. `operate` returns false for one that it does not know.
void serve(bool (*operate)(const std::string& id, const std::string& operation, const line& line)) {
    for (std::string text; std::getline(std::cin, text);) {
        std::istringstream words(text);
        std::string id, operation;
        words >> id >> operation;
        line line;
        for (std::string word; words >> word;) {
            std::size_t equals = word.find('=');
            line[word.substr(0, equals)] = word.substr(equals + 1);
        }
        if (operation == "cancel") {
            {
                std::lock_guard lock(guard);
                if (auto found = cancels.find(get(line, "call")); found != cancels.end()) {
                    found->second();
                }
            }
            say(id + " ok");
        } else if (operation == "drop") {
            store(get(line, "on"), {});
            say(id + " ok");
        } else if (operation == "watch.next") {
            answer(id, std::get<std::shared_ptr<ferrite::watch>>(find(get(line, "on")))->next());
        } else if (operation == "lease.is_held") {
            say(id + " ok" + text_of(lease_of(line, "on")->is_held()));
        } else if (operation.starts_with("lease.")) {
            answer(id, operation == "lease.lost" ? lease_of(line, "on")->lost() : lease_of(line, "on")->release());
        } else if (!operate(id, operation, line)) {
            say(id + " error class=case retryable=false message=" + hex("the runner does not know " + operation));
        }
    }
    std::unique_lock lock(guard);
    idle.wait(lock, [] { return under_way == 0; });
    handles.clear();
}

}  // namespace runner
