// Command go_relay is the benchmarks' own baseline: the minimal outbox relay that a team
// would write in Go, with pglogrepl and franz-go.
//
//	go_relay [-visible] DSN SLOT PUBLICATION BROKER TOPIC_PREFIX
//
// It delivers at least once: after a restart, it repeats the events since the last
// position that it confirmed. It checks nothing about the server, the slot or the
// publication, and exits at the first error. It is not meant for production.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"log"
	"sync"
	"time"

	"github.com/jackc/pglogrepl"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgproto3"
	"github.com/twmb/franz-go/pkg/kgo"
)

const (
	confirmInterval = time.Second
	bufferedRecords = 32768 // as many as tuned Debezium's queue holds
)

// A relay publishes the inserts into one table, and confirms them in intervals.
type relay struct {
	db          *pgconn.PgConn
	kafka       *kgo.Client
	topicPrefix string
	columns     map[string]int // each column's index in a row
	visible     *visibility    // nil without -visible

	pending      *sync.WaitGroup    // this interval's unacknowledged records
	lastCommit   pglogrepl.LSN      // the end of the last transaction that was read
	acknowledged chan pglogrepl.LSN // an interval's last commit, once Kafka has its records
}

func main() {
	waits := flag.Bool("visible", false, "publish a transaction only once it is visible")
	flag.Parse()
	if flag.NArg() != 5 {
		log.Fatal("usage: go_relay [-visible] DSN SLOT PUBLICATION BROKER TOPIC_PREFIX")
	}
	dsn, slot, publication := flag.Arg(0), flag.Arg(1), flag.Arg(2)
	broker, topicPrefix := flag.Arg(3), flag.Arg(4)
	ctx := context.Background()
	r := relay{
		kafka:        newProducer(broker),
		db:           startReplication(ctx, dsn, slot, publication),
		topicPrefix:  topicPrefix,
		columns:      map[string]int{},
		pending:      &sync.WaitGroup{},
		acknowledged: make(chan pglogrepl.LSN, 1),
	}
	if *waits {
		r.visible = newVisibility(ctx, dsn)
	}
	r.acknowledged <- 0 // Postgres ignores this position
	r.run(ctx)
}

// newProducer keeps franz-go's idempotence and acks=all. Like the other relays, it does
// not compress.
func newProducer(broker string) *kgo.Client {
	kafka, err := kgo.NewClient(
		kgo.SeedBrokers(broker),
		kgo.ProducerLinger(0),
		kgo.ProducerBatchCompression(kgo.NoCompression()),
		kgo.MaxBufferedRecords(bufferedRecords),
	)
	check(err)
	return kafka
}

// startReplication streams the slot from its confirmed position.
func startReplication(ctx context.Context, dsn, slot, publication string) *pgconn.PgConn {
	config, err := pgconn.ParseConfig(dsn)
	check(err)
	config.RuntimeParams["replication"] = "database"
	db, err := pgconn.ConnectConfig(ctx, config)
	check(err)
	options := pglogrepl.StartReplicationOptions{
		PluginArgs: []string{"proto_version '1'", "publication_names '" + publication + "'"},
	}
	check(pglogrepl.StartReplication(ctx, db, slot, 0, options))
	return db
}

func (r *relay) run(ctx context.Context) {
	var due time.Time
	for {
		if time.Now().After(due) {
			r.confirm(ctx)
			due = time.Now().Add(confirmInterval)
			// A context with a deadline would cost time for every message.
			check(r.db.Conn().SetReadDeadline(due))
		}
		message, err := r.db.ReceiveMessage(ctx)
		if pgconn.Timeout(err) {
			continue
		}
		check(err)
		switch message := message.(type) {
		case *pgproto3.ErrorResponse:
			check(pgconn.ErrorResponseToPgError(message))
		case *pgproto3.CopyData:
			if message.Data[0] == pglogrepl.XLogDataByteID {
				r.handle(ctx, message.Data[1:])
			}
		}
	}
}

// confirm tells Postgres the end of the previous interval and closes the current one,
// unless Kafka has yet to acknowledge the previous one. Because only one interval is
// awaited at a time, no position passes an unacknowledged record.
func (r *relay) confirm(ctx context.Context) {
	select {
	case position := <-r.acknowledged:
		status := pglogrepl.StandbyStatusUpdate{WALWritePosition: position}
		check(pglogrepl.SendStandbyStatusUpdate(ctx, r.db, status))
		records, end := r.pending, r.lastCommit
		r.pending = &sync.WaitGroup{}
		go func() {
			records.Wait()
			r.acknowledged <- end
		}()
	default:
	}
}

// handle decodes one message of pgoutput.
func (r *relay) handle(ctx context.Context, data []byte) {
	frame, err := pglogrepl.ParseXLogData(data)
	check(err)
	change, err := pglogrepl.Parse(frame.WALData)
	check(err)
	switch change := change.(type) {
	case *pglogrepl.RelationMessage:
		for index, column := range change.Columns {
			r.columns[column.Name] = index
		}
	case *pglogrepl.BeginMessage:
		if r.visible != nil {
			r.visible.await(ctx, change.Xid)
		}
	case *pglogrepl.InsertMessage:
		records := r.pending
		records.Add(1)
		r.kafka.Produce(ctx, r.record(change.Tuple), func(_ *kgo.Record, err error) {
			check(err)
			records.Done()
		})
	case *pglogrepl.CommitMessage:
		r.lastCommit = change.TransactionEndLSN
	}
}

// record turns an outbox row into a record with its id, its type and its own headers.
func (r *relay) record(row *pglogrepl.TupleData) *kgo.Record {
	column := func(name string) []byte { return row.Columns[r.columns[name]].Data }
	headers := []kgo.RecordHeader{
		{Key: "id", Value: column("id")},
		{Key: "type", Value: column("type")},
	}
	if text := column("headers"); len(text) > 0 {
		var own map[string]string
		check(json.Unmarshal(text, &own))
		for name, value := range own {
			headers = append(headers, kgo.RecordHeader{Key: name, Value: []byte(value)})
		}
	}
	return &kgo.Record{
		Topic:   r.topicPrefix + "." + string(column("aggregatetype")),
		Key:     column("aggregateid"),
		Value:   column("payload"),
		Headers: headers,
	}
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
