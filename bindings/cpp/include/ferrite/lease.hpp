// Leases, locks and elections. Programs include <ferrite/database.hpp>.
#ifndef FERRITE_LEASE_HPP
#define FERRITE_LEASE_HPP

#include <ferrite/batch.hpp>

namespace ferrite {

/// A lock from database::lock(). It renews itself until it is released or lost. Destroying it releases it in the background, so
/// call release() before the process exits. May be used from any thread.
class lease {
public:
    explicit lease(ferrite_lease* handle) : handle_(handle) {}

    /// The fencing token, which is greater than that of every earlier holder.
    std::uint64_t token() const { return ferrite_lease_token(handle_.get()); }
    /// A check for database::apply() that holds only while the lease is held.
    check guard() const {
        ferrite_check raw = ferrite_lease_guard(handle_.get());
        return check::value(bytes_view(raw.key), bytes_view(raw.value));
    }
    /// False once the lease was released or may be lost. True is only advice, because the process can pause right after it.
    bool is_held() const { return ferrite_lease_is_held(handle_.get()); }
    /// Waits for the end of the lease, without a deadline. Returns false if it was released or destroyed instead of lost.
    call<bool> lost() const {
        return call<bool>::begin(flag, [&](auto... to) { ferrite_lease_lost(handle_.get(), to...); });
    }
    /// Stops the renewals and frees the lock. Returns false if the lease had been lost.
    call<bool> release() {
        return call<bool>::begin(flag, [&](auto... to) { ferrite_lease_release(handle_.get(), to...); });
    }

private:
    friend struct detail::access;
    static bool flag(detail::result_ptr result) { return detail::number(std::move(result)) != 0; }

    detail::unique<ferrite_lease, ferrite_lease_free> handle_;
};

}  // namespace ferrite

#endif
