package main

import (
	"errors"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"
	"github.com/pingcap/kvproto/pkg/errorpb"
	"github.com/stretchr/testify/require"
)

// isLinearizable checks operations that ran one after another.
func isLinearizable(operations ...operation) bool {
	for i := range operations {
		operations[i].begin, operations[i].end = time.Duration(2*i), time.Duration(2*i+1)
	}
	return porcupine.CheckOperations(registerModel, effective(operations))
}

func saw(value string) operation { return operation{action: get, seen: value} }

func wrote(value string, result outcome) operation {
	return operation{action: put, written: value, outcome: result}
}

func swapped(old, value string, result outcome) operation {
	return operation{action: swap, seen: old, written: value, outcome: result}
}

func TestViolationsAreRejected(t *testing.T) {
	for name, operations := range map[string][]operation{
		"a rejected write is read":       {swapped("", "a", rejected), saw("a")},
		"an acknowledged write is lost":  {wrote("a", done), wrote("b", done), saw("a")},
		"two swaps replace one value":    {swapped("", "a", done), swapped("", "b", done)},
		"an unknown write applies twice": {wrote("a", unknown), saw("a"), wrote("b", done), saw("a")},
		"half of a transaction is read":  {swapped("", "a", unknown), saw(combine("a", ""))},
	} {
		require.False(t, isLinearizable(operations...), name)
	}
}

func TestUnknownWritesApplyLateOrNever(t *testing.T) {
	require.True(t, isLinearizable(wrote("a", unknown), wrote("b", done), saw("b"), saw("a")))
	require.True(t, isLinearizable(wrote("a", done), swapped("", "b", unknown), wrote("c", rejected), saw("a")))
	require.True(t, isLinearizable(wrote("a", unknown), swapped("a", "b", unknown), saw("b")))
}

func TestARetryDoesNotHideARejectedPrewrite(t *testing.T) {
	from := func(attempt string) operation {
		return operation{action: get, seen: "a", sources: []string{"second", attempt}}
	}
	require.True(t, isLinearizable(wrote("first", rejected), swapped("", "a", done), from("second")))
	require.False(t, isLinearizable(wrote("first", rejected), swapped("", "a", done), from("first")))
}

func TestEveryRegionErrorIsAPromise(t *testing.T) {
	require.Equal(t, rejected, outcomeOf(&errorpb.Error{Message: undeterminedText}, ""))
	require.Equal(t, unknown, completed(wrote("a", done), nil, errors.New("no response")).outcome)
	require.Equal(t, unknown, outcomeOf(nil, undeterminedText))
	require.Equal(t, done, outcomeOf(nil, ""))
}
