package ferrite

import (
	"context"
	"errors"
	"fmt"
)

// The kinds of errors, for [errors.Is].
var (
	// ErrNotFound means that the key is absent, or that the lock has no holder.
	ErrNotFound = errors.New("not found")
	// ErrCheckFailed means that a check of [DB.Apply] did not hold. If that was a lock's guard, it is also an [ErrLeaseLost].
	ErrCheckFailed = errors.New("check failed")
	// ErrConflict means that something has changed since the transaction read it.
	ErrConflict = errors.New("conflict")
	// ErrUnavailable means that the cluster did not serve the call in time. The error is also a [context.DeadlineExceeded].
	ErrUnavailable = errors.New("unavailable")
	// ErrUndetermined means that a write may have been committed, or may still be. It never matches the error of a context.
	ErrUndetermined = errors.New("undetermined")
	// ErrLocked means that the lock has another holder.
	ErrLocked = errors.New("locked")
	// ErrLeaseLost means that a lock was lost before its release, or before the commit that it guards.
	ErrLeaseLost = errors.New("lease lost")
	// ErrTooOld means that the data at a timestamp or a checkpoint is no longer kept.
	ErrTooOld = errors.New("too old")
	// ErrDenied means that the certificate lacks a role or a grant.
	ErrDenied = errors.New("denied")
	// ErrRefused means that the request is invalid or too large, or that the cluster rejects it.
	ErrRefused = errors.New("refused")
	// ErrConfiguration means that an address, a certificate or the keyspace is wrong.
	ErrConfiguration = errors.New("configuration")
	// ErrClosed means that a database, a transaction or a watch was used after its end.
	ErrClosed = errors.New("closed")
)

var hints = map[error]string{
	ErrNotFound:      "test for an absent key with errors.Is",
	ErrCheckFailed:   "nothing was changed; Check and Current say why",
	ErrConflict:      "repeat the transaction from its first read",
	ErrUnavailable:   "nothing was changed; try again later",
	ErrUndetermined:  "do not repeat the write; pass Token to Outcome",
	ErrLocked:        "wait longer, or try again later",
	ErrLeaseLost:     "another holder may have run at the same time; check the work that was not guarded",
	ErrTooOld:        "start again with a new snapshot",
	ErrDenied:        "ask an administrator for a grant",
	ErrRefused:       "change the request, because repeating it does not help",
	ErrConfiguration: "check the entry port's address, the keyspace and the certificates",
	ErrClosed:        "end a database, transaction or watch only after its last use",
}

// An Error has the details of a failed call, for [errors.As]. A cancelled call returns the error of its context instead, unless
// it is a write whose outcome is unknown.
type Error struct {
	// Kind is one of this package's Err variables.
	Kind    error
	Message string
	// Key caused a conflict, a failed check or the failure of a lock.
	Key []byte
	// Check is the position of the first check that failed.
	Check int
	// Current is what the key of that check held, or nil if it was absent.
	Current *Entry
	// Token identifies an undetermined write for [DB.Outcome].
	Token string
	// Reason is the error's code, such as "no_space". It is empty if the error has none.
	Reason string

	// also is a second error that this one matches.
	also error
	// After a conflict, these say what the node keeps for the run's next attempt.
	inTurn bool
	hold   string
}

// Error returns the kind and the message.
func (e *Error) Error() string {
	return fmt.Sprintf("ferrite: %v: %s", e.Kind, e.Message)
}

// Hint returns advice on how to handle the error.
func (e *Error) Hint() string {
	return hints[e.Kind]
}

// Is matches the error's kind. A timeout is also a [context.DeadlineExceeded], and a failed guard is also an [ErrLeaseLost].
func (e *Error) Is(target error) bool {
	return target == e.Kind || e.also != nil && target == e.also
}

// Retryable reports whether the call had no effect, and may succeed later. Repeat a transaction from its beginning.
func Retryable(err error) bool {
	return errors.Is(err, ErrUnavailable) || errors.Is(err, ErrConflict) || errors.Is(err, ErrLocked)
}

func newError(kind error, format string, arguments ...any) *Error {
	return &Error{Kind: kind, Message: fmt.Sprintf(format, arguments...)}
}

// asKind returns the details of err if it has this kind, and otherwise nil.
func asKind(err, kind error) *Error {
	var details *Error
	if errors.As(err, &details) && details.Kind == kind {
		return details
	}
	return nil
}

// gaveUp returns the error of a call whose context has ended. Its last attempt had no effect, and failed with last.
func gaveUp(ctx context.Context, last error) error {
	if cause := context.Cause(ctx); errors.Is(cause, ErrClosed) {
		return cause
	}
	var details *Error
	if errors.Is(ctx.Err(), context.Canceled) || !errors.As(last, &details) {
		return ctx.Err()
	}
	timeout := *details
	timeout.also = context.DeadlineExceeded
	return &timeout
}
