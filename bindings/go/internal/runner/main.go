// Runner is the Go program of the conformance suite, whose protocol bindings/conformance/src/protocol.rs describes. With the
// argument "tuples", it is that of tests/tuples/compare.py.
package main

import (
	"bufio"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"ferrite"
	"ferrite/tuple"
)

// handles has the clients, transactions and others by name, and the cancel function of each call by its ID.
var handles sync.Map

var classes = map[error]string{
	ferrite.ErrUnavailable: "deadline",
	ferrite.ErrCheckFailed: "check_failed",
	ferrite.ErrTooOld:      "too_old",
}

// fields are the arguments of an operation, or its options. Absent ones are empty or 0.
type fields map[string]string

func main() {
	lines := bufio.NewScanner(os.Stdin)
	lines.Buffer(nil, 1<<26)
	for lines.Scan() {
		if slices.Contains(os.Args, "tuples") {
			fmt.Println(answerTuple(unhex(lines.Text())))
			continue
		}
		words := strings.Fields(lines.Text())
		ctx, cancel := context.WithCancel(context.Background())
		handles.Store(words[0], cancel)
		go func() { fmt.Println(words[0], response(operate(ctx, words[1], parse(words[2:])))) }()
	}
}

func response(text string, err error) string {
	var details *ferrite.Error
	switch {
	case err == nil:
		return "ok " + text
	case errors.Is(err, context.Canceled):
		return "error class=cancelled retryable=false"
	case !errors.As(err, &details):
		return fmt.Sprintf("error class=case message=%x", err.Error())
	}
	class, isRenamed := classes[details.Kind]
	if !isRenamed {
		class = details.Kind.Error()
	}
	if errors.Is(err, ferrite.ErrLeaseLost) {
		class = "lease_lost"
	}
	text = fmt.Sprintf("error class=%s retryable=%t hint=%x message=%x", class, ferrite.Retryable(err), details.Hint(), err.Error())
	if details.Reason != "" {
		text += " reason=" + details.Reason
	}
	if class == "check_failed" {
		text += " " + failedText(details)
	}
	if details.Token != "" {
		text += " token=" + details.Token
	}
	return text
}

func parse(words []string) fields {
	parsed := fields{}
	for _, word := range words {
		name, value, hasValue := strings.Cut(word, "=")
		if parsed[name] = value; !hasValue {
			parsed[name] = "true"
		}
	}
	return parsed
}

func (f fields) bytes(name string) []byte { return unhex(f[name]) }
func (f fields) flag(name string) bool    { return f[name] == "true" }
func (f fields) options() fields          { return parse(f.list("options")) }

func (f fields) list(name string) []string {
	return strings.FieldsFunc(f[name], func(r rune) bool { return r == ',' })
}

func (f fields) number(name string) uint64 {
	return must(strconv.ParseUint("0"+f[name], 10, 64))
}

func (f fields) duration(name string) time.Duration {
	return must(time.ParseDuration("0" + f[name]))
}

func (f fields) handle(name string) any {
	handle, _ := handles.Load(f[name])
	return handle
}

func (f fields) keys() ferrite.Range {
	switch {
	case f.flag("tuple"):
		return tuple.Range(must(tuple.Unpack(f.bytes("prefix")))...)
	case f["prefix"] != "":
		return ferrite.Prefix(f.bytes("prefix"))
	case f["match"] == "key":
		return ferrite.Key(f.bytes("start"))
	}
	return ferrite.Range{Start: f.bytes("start"), End: f.bytes("end")}
}

func unhex(text string) []byte  { return must(hex.DecodeString(text)) }
func integer(text string) int64 { return must(strconv.ParseInt(text, 10, 64)) }

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func mapped[From, To any](items []From, convert func(From) To) (converted []To) {
	for _, item := range items {
		converted = append(converted, convert(item))
	}
	return converted
}

func joined[T any](items []T, format func(T) string) string {
	return strings.Join(mapped(items, format), ",")
}
