// Billing writes one invoice for each OrderPlaced event in Kafka.
//
// It exits at the first error, and a restart continues with that event.
// See ../README.md.
package main

import (
	"context"
	"encoding/json/v2"
	"errors"
	"fmt"
	"log"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
)

const (
	name      = "billing" // of the inbox and the group; each service needs its own
	topic     = "outbox.event.order"
	timeLimit = 30 * time.Second
)

// Inserts no row for a duplicate. RETURNING makes the commit durable, because Kafka
// does not deliver the event again once its offset is committed.
const recordID = `
INSERT INTO public.walferry_inbox (consumer, event_id) VALUES ($1, $2)
ON CONFLICT DO NOTHING
RETURNING CASE WHEN current_setting('synchronous_commit') = 'off'
    THEN set_config('synchronous_commit', 'on', true) END`

// A type with nil is ignored. One that is not listed stops the consumer.
var handlers = map[string]func(context.Context, pgx.Tx, []byte) error{
	"OrderPlaced":  bill,
	"OrderShipped": nil,
}

func bill(ctx context.Context, tx pgx.Tx, payload []byte) error {
	// Pointers, because a missing field would otherwise be read as "" or 0.
	var order struct {
		ID    *string `json:"id"`
		Total *int64  `json:"total"`
	}
	if err := json.Unmarshal(payload, &order); err != nil {
		return err
	}
	if order.ID == nil {
		return errors.New(`the payload has no "id"`)
	}
	if order.Total == nil {
		return errors.New(`the payload has no "total"`)
	}
	const insert = "INSERT INTO invoice (order_id, total) VALUES ($1, $2)"
	_, err := tx.Exec(ctx, insert, *order.ID, *order.Total)
	return err
}

// apply commits an event's id together with its effect, unless it is a duplicate.
func apply(ctx context.Context, db *pgx.Conn, record *kgo.Record) error {
	id, kind := header(record, "id"), header(record, "type")
	handler, isListed := handlers[kind]
	switch {
	case !isListed:
		return fmt.Errorf("add the type %q to the handlers", kind)
	case handler == nil:
		return nil
	case id == "":
		return errors.New(`the record has no header "id"`)
	}
	return pgx.BeginFunc(ctx, db, func(tx pgx.Tx) error {
		recorded, err := tx.Exec(ctx, recordID, name, id)
		if err != nil || recorded.RowsAffected() == 0 {
			return err
		}
		return handler(ctx, tx, record.Value)
	})
}

func header(record *kgo.Record, key string) string {
	for _, header := range record.Headers {
		if header.Key == key {
			return string(header.Value)
		}
	}
	return ""
}

// process applies an event, and only then commits its offset. It also commits past a
// transaction marker, which would look like a missed event once Kafka has deleted it.
func process(db *pgx.Conn, kafka *kgo.Client, record *kgo.Record) error {
	ctx, cancel := context.WithTimeout(context.Background(), timeLimit)
	defer cancel()
	if !record.Attrs.IsControl() {
		if err := apply(ctx, db, record); err != nil {
			return err
		}
	}
	return kafka.CommitRecords(ctx, record)
}

func explain(failed kgo.FetchError) error {
	if !errors.Is(failed.Err, kerr.OffsetOutOfRange) {
		return failed.Err
	}
	return fmt.Errorf("%s, partition %d: Kafka has deleted records at this group's offset,"+
		" so events may be missing", failed.Topic, failed.Partition)
}

func run(ctx context.Context, brokers, databaseURL string) error {
	connecting, cancel := context.WithTimeout(ctx, timeLimit)
	defer cancel()
	db, err := pgx.Connect(connecting, databaseURL)
	if err != nil {
		return err
	}
	defer db.Close(ctx)

	kafka, err := kgo.NewClient(
		kgo.SeedBrokers(strings.Split(brokers, ",")...),
		kgo.ConsumerGroup(name),
		kgo.ConsumeTopics(topic),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()),
		kgo.ConsumeStartOffset(kgo.NewOffset().AtStart()),
		kgo.ConsumeResetOffset(kgo.NoResetOffset()), // by default, it skips deleted events
		kgo.KeepControlRecords(),
		kgo.DisableAutoCommit(),
		kgo.BlockRebalanceOnPoll(),
		kgo.SessionTimeout(10*time.Second), // how long a killed instance keeps its partitions
		kgo.WithLogger(kgo.BasicLogger(os.Stderr, kgo.LogLevelWarn, nil)),
	)
	if err != nil {
		return err
	}
	defer kafka.CloseAllowingRebalance()

	for {
		fetches := kafka.PollRecords(ctx, 1) // a rebalance waits for this many events
		if ctx.Err() != nil {
			return nil
		}
		if failed := fetches.Errors(); len(failed) > 0 {
			return explain(failed[0])
		}
		for record := range fetches.RecordsAll() {
			if err := process(db, kafka, record); err != nil {
				return fmt.Errorf("event %s (%s, partition %d, offset %d): %w",
					header(record, "id"), record.Topic, record.Partition, record.Offset, err)
			}
		}
		kafka.AllowRebalance()
	}
}

func main() {
	brokers, databaseURL := os.Getenv("KAFKA"), os.Getenv("DATABASE_URL")
	if brokers == "" || databaseURL == "" {
		log.Fatal("set KAFKA to host:port, and DATABASE_URL to a postgresql:// URL")
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := run(ctx, brokers, databaseURL); err != nil {
		log.Fatal(err)
	}
}
