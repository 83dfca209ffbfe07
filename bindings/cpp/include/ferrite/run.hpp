// The attempts of database::run(), and the outcomes of commits. Programs include <ferrite/database.hpp>.
#ifndef FERRITE_RUN_HPP
#define FERRITE_RUN_HPP

#include <ferrite/call.hpp>

#include <type_traits>

namespace ferrite {

namespace detail {

/// The result of a run whose function returns T.
template <class T>
struct run_result {
    using type = result<T>;
};
template <class T>
struct run_result<result<T>> {
    using type = result<T>;
};
template <>
struct run_result<void> {
    using type = result<done>;
};

/// How the function of a run has ended. R is the result of the run.
template <class R>
struct returned {
    /// Set unless the function has thrown an exception other than `failed`.
    std::optional<R> value;
    std::exception_ptr thrown;

    /// Must be called in a catch block.
    void on_exception() {
        try {
            throw;
        } catch (const failed& failure) {
            value.emplace(failure.error());
        } catch (...) {
            thrown = std::current_exception();
        }
    }

    bool is_success() const { return value.has_value() && value->has_value(); }

    /// Returns the result of a run that has no further attempt. `ended` is the result of the last attempt's end.
    R finish(const auto& ended) {
        if (thrown) {
            std::rethrow_exception(thrown);
        }
        if (is_success() && !ended) {
            return ended.error();
        }
        return std::move(*value);
    }
};

/// The loops of run(). The library decides when to retry.
template <class Txn>
struct attempts {
    /// Commits an attempt or rolls it back. The call returns the next attempt, if there is a retry.
    static call<std::optional<Txn>> end(Txn& txn, bool is_success) {
        auto* function = is_success ? &ferrite_txn_commit_attempt : &ferrite_txn_abort_attempt;
        return call<std::optional<Txn>>::begin(next, [&](auto... to) { function(txn.ending(), to...); });
    }

    static std::optional<Txn> next(result_ptr ended) {
        if (ferrite_txn* handle = ferrite_result_take_txn(ended.get())) {
            return Txn(handle);
        }
        return std::nullopt;
    }

    /// T is what the function returns. The last parameter selects the overload.
    template <class F, class T, class R = typename run_result<T>::type>
    static R run(const ferrite_txns* db, const char* options, F function, std::type_identity<T>) {
        returned<R> attempt;
        auto body = [&](const ferrite_txn* handle) {
            attempt.value.reset();
            attempt.thrown = nullptr;
            Txn txn = Txn::borrow(handle);
            try {
                if constexpr (std::is_void_v<T>) {
                    function(txn);
                    attempt.value.emplace(done{});
                } else {
                    attempt.value.emplace(function(txn));
                }
            } catch (...) {
                attempt.on_exception();
            }
            txn.ending();
            return attempt.is_success();
        };
        auto enter = [](void* user, const ferrite_txn* handle) { return (*static_cast<decltype(body)*>(user))(handle); };
        result_ptr ended(ferrite_txns_run(db, options, enter, &body));
        if (ferrite_result_class(ended.get()) == FERRITE_CLASS_OK) {
            return attempt.finish(result<done>(done{}));
        }
        // The function was not called if the run could not start.
        return attempt.value || attempt.thrown ? attempt.finish(result<done>(error_of(ended.get()))) : R(error_of(ended.get()));
    }

    /// `function` is stored in the coroutine's frame, so its captures outlive each attempt.
    template <class F, class T, class R = typename run_result<T>::type>
    static task<R> run(const ferrite_txns* db, const char* options, F function, std::type_identity<task<T>>) {
        auto first = call<std::optional<Txn>>::begin(next, [&](auto... to) { ferrite_txns_begin_run(db, options, to...); });
        result<std::optional<Txn>> begun = co_await first;
        if (!begun) {
            co_return begun.error();
        }
        Txn txn = std::move(**begun);
        for (;;) {
            returned<R> attempt;
            try {
                task<T> running = function(txn);
                T value = co_await running;
                attempt.value.emplace(std::move(value));
            } catch (...) {
                attempt.on_exception();
            }
            call<std::optional<Txn>> ending = end(txn, attempt.is_success());
            result<std::optional<Txn>> ended = co_await ending;
            if (!ended || !ended->has_value()) {
                co_return attempt.finish(ended);
            }
            txn = std::move(**ended);
        }
    }
};

}  // namespace detail

/// What happened to a commit that was undetermined.
enum class commit_state : std::uint8_t {
    committed = FERRITE_OUTCOME_COMMITTED,
    /// It was not committed, and never will be.
    rolled_back = FERRITE_OUTCOME_ROLLED_BACK,
    /// It may have been committed, but GC or a break in history may have removed the record of that.
    too_old = FERRITE_OUTCOME_TOO_OLD,
};

/// The result of database::outcome().
struct outcome {
    commit_state state;
    /// Set if it was committed.
    std::optional<std::uint64_t> commit_ts;
};

}  // namespace ferrite

#endif
