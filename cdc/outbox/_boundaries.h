/* Parses the begin and commit messages of both output plugins.
 *
 * Source: "Logical Replication Message Formats" in the Postgres manual: Begin and
 * Commit; wal2json's format version 2.
 */
#ifndef WALFERRY_BOUNDARIES_H
#define WALFERRY_BOUNDARIES_H

#include "_times.h"

typedef struct {
    uint32_t xid;            /* begin only */
    int64_t committed_at_us; /* begin only; since 1970 */
    uint64_t commit_lsn;
    uint64_t end_lsn; /* commit only */
} Boundary;

/* Each of these returns 0 for a message that is not plain. */

static int
read_begin(PyObject *frame, Boundary *found)
{
    const unsigned char *at = (const unsigned char *)PyBytes_AS_STRING(frame);
    if (PyBytes_GET_SIZE(frame) != 21)
        return 0;
    int64_t since_2000 = (int64_t)big_endian(at + 9, 8);
    if (since_2000 > NEWEST_US - POSTGRES_EPOCH_US
        || since_2000 < OLDEST_US - POSTGRES_EPOCH_US)
        return 0;
    found->commit_lsn = big_endian(at + 1, 8);
    found->committed_at_us = since_2000 + POSTGRES_EPOCH_US;
    found->xid = (uint32_t)big_endian(at + 17, 4);
    return 1;
}

static int
read_commit(PyObject *frame, Boundary *found)
{
    const unsigned char *at = (const unsigned char *)PyBytes_AS_STRING(frame);
    if (PyBytes_GET_SIZE(frame) != 26)
        return 0;
    found->commit_lsn = big_endian(at + 2, 8);
    found->end_lsn = big_endian(at + 10, 8);
    return 1;
}

static int
read_lsn(Text *text, uint64_t *lsn)
{
    uint64_t high, low;
    if (!read_number(text, 1, 8, 16, &high) || !SKIP(text, "/")
        || !read_number(text, 1, 8, 16, &low))
        return 0;
    *lsn = high << 32 | low;
    return 1;
}

/* Parse wal2json's B or C message, which have the same form. Origin 0 means none. */
static int
read_json_boundary(PyObject *frame, char action, Boundary *found)
{
    Text text = text_of(frame);
    uint64_t xid;
    if (!SKIP(&text, "{\"action\":\"") || !skip(&text, &action, 1)
        || !SKIP(&text, "\",\"xid\":") || *text.at == '0'
        || !read_number(&text, 1, 10, 10, &xid) || xid > UINT32_MAX
        || !SKIP(&text, ",\"timestamp\":\"")
        || !read_time(&text, &found->committed_at_us)
        || !SKIP(&text, "\",\"origin\":0,\"lsn\":\"")
        || !read_lsn(&text, &found->commit_lsn)
        || !SKIP(&text, "\",\"nextlsn\":\"") || !read_lsn(&text, &found->end_lsn))
        return 0;
    found->xid = (uint32_t)xid;
    return SKIP(&text, "\"}") && text.at == text.end;
}

#endif
