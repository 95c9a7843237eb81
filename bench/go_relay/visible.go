package main

import (
	"context"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
)

// A visibility holds a transaction back until other sessions can see its commit, as
// walferry does. It keeps the last snapshot, so that a backlog needs few queries.
type visibility struct {
	db      *pgconn.PgConn
	xmax    uint32
	running []uint32
	isKnown bool
}

func newVisibility(ctx context.Context, dsn string) *visibility {
	db, err := pgconn.Connect(ctx, dsn)
	check(err)
	_, err = db.Prepare(ctx, "snapshot", "SELECT pg_current_snapshot()", nil)
	check(err)
	return &visibility{db: db}
}

// await returns once a snapshot shows the transaction. It pauses only if that is slow.
func (v *visibility) await(ctx context.Context, xid uint32) {
	for began := time.Now(); !v.shows(xid); v.refresh(ctx) {
		if time.Since(began) > time.Millisecond {
			time.Sleep(time.Millisecond)
		}
	}
}

func (v *visibility) shows(xid uint32) bool {
	return v.isKnown && int32(xid-v.xmax) < 0 && !slices.Contains(v.running, xid)
}

// refresh takes a snapshot, which Postgres prints as xmin:xmax:running,running.
func (v *visibility) refresh(ctx context.Context) {
	result := v.db.ExecPrepared(ctx, "snapshot", nil, nil, nil).Read()
	check(result.Err)
	isSeparator := func(r rune) bool { return r == ':' || r == ',' }
	var xids []uint32
	for text := range strings.FieldsFuncSeq(string(result.Rows[0][0]), isSeparator) {
		xid, err := strconv.ParseUint(text, 10, 64)
		check(err)
		xids = append(xids, uint32(xid))
	}
	v.xmax, v.running, v.isKnown = xids[1], xids[2:], true
}
