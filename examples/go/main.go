// The booking service in Go. See ../README.md for its requests.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"time"

	"ferrite"
	"ferrite/tuple"
)

func create(ctx context.Context, db *ferrite.DB, show string, seats int) (string, error) {
	key := tuple.MustPack("show", show)
	_, err := db.Apply(ctx, []ferrite.Check{ferrite.Absent(key)}, ferrite.Put(key, []byte(strconv.Itoa(seats))))
	if errors.Is(err, ferrite.ErrCheckFailed) {
		return "exists", nil
	}
	return "created", err
}

// hold never sells too many seats, because its transaction commits only if the seats that it has counted are unchanged.
func hold(ctx context.Context, txn *ferrite.Txn, show, customer string, ttl time.Duration) (string, error) {
	seats, err := txn.Get(ctx, tuple.MustPack("show", show))
	if errors.Is(err, ferrite.ErrNotFound) {
		return "no such show", nil
	} else if err != nil {
		return "", err
	}
	key := tuple.MustPack("seat", show, customer)
	if state, err := txn.Get(ctx, key); !errors.Is(err, ferrite.ErrNotFound) {
		return string(state), err
	}
	free, err := strconv.Atoi(string(seats))
	if err != nil {
		return "", err
	}
	for _, err := range txn.Scan(ctx, tuple.Range("seat", show), ferrite.KeysOnly()) {
		if err != nil {
			return "", err
		}
		free--
	}
	if free <= 0 {
		return "sold out", nil
	}
	txn.Put(key, []byte("held"), ferrite.TTL(ttl))
	return "held", nil
}

// confirm makes a hold permanent, unless it has expired.
func confirm(ctx context.Context, db *ferrite.DB, show, customer string) (string, error) {
	key := tuple.MustPack("seat", show, customer)
	_, err := db.Apply(ctx, []ferrite.Check{ferrite.Exists(key)}, ferrite.Put(key, []byte("booked")))
	if errors.Is(err, ferrite.ErrCheckFailed) {
		return "no hold", nil
	}
	return "booked", err
}

func list(ctx context.Context, db *ferrite.DB, show string) (string, error) {
	var seats []string
	for entry, err := range db.Scan(ctx, tuple.Range("seat", show)) {
		if err != nil {
			return "", err
		}
		key, err := tuple.Unpack(entry.Key)
		if err != nil {
			return "", err
		}
		seats = append(seats, fmt.Sprintf("%s=%s", key[2], entry.Value))
	}
	return strings.Join(seats, " "), nil
}

func serve(ctx context.Context, db *ferrite.DB, words []string) (response string, err error) {
	switch {
	case len(words) == 3 && words[0] == "create":
		if seats, err := strconv.Atoi(words[2]); err == nil {
			return create(ctx, db, words[1], seats)
		}
	case len(words) == 4 && words[0] == "hold":
		if seconds, err := strconv.Atoi(words[3]); err == nil {
			err = db.Run(ctx, func(txn *ferrite.Txn) (err error) {
				response, err = hold(ctx, txn, words[1], words[2], time.Duration(seconds)*time.Second)
				return err
			})
			return response, err
		}
	case len(words) == 3 && words[0] == "confirm":
		return confirm(ctx, db, words[1], words[2])
	case len(words) == 2 && words[0] == "list":
		return list(ctx, db, words[1])
	}
	return "bad request", nil
}

func main() {
	endpoint := "127.0.0.1:2370"
	if len(os.Args) > 1 {
		endpoint = os.Args[1]
	}
	db, err := ferrite.Open(ferrite.Config{Endpoints: []string{endpoint}})
	if err != nil {
		log.Fatal(err)
	}
	defer db.Close()
	for requests := bufio.NewScanner(os.Stdin); requests.Scan(); {
		response, err := serve(context.Background(), db, strings.Fields(requests.Text()))
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println(response)
	}
}
