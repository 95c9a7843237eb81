/* A row's values, as wal2json sends them in format version 2.
 *
 * The text around the values is the same for every row of a layout, and is compared
 * byte by byte. A row that is formatted differently is not plain.
 */
#ifndef WALFERRY_JSON_CELLS_H
#define WALFERRY_JSON_CELLS_H

#include "_json.h"

/* Skip to the row's table name; return 0 unless it is an insert in the usual form. */
static int
skip_to_table(Text *text)
{
    Cell ignored;
    return SKIP(text, "{\"action\":\"I\",\"xid\":") && skip_integer(text)
           && SKIP(text, ",\"timestamp\":\"") && read_string(text, &ignored)
           && SKIP(text, ",\"origin\":") && skip_integer(text)
           && SKIP(text, ",\"lsn\":\"") && read_string(text, &ignored)
           && SKIP(text, ",");
}

/* Return the part of a row that names its table; NULL if there is none. */
static PyObject *
json_table(PyObject *frame)
{
    Text text = text_of(frame);
    Cell ignored;
    if (!skip_to_table(&text))
        return nullptr;
    const unsigned char *first = text.at;
    if (!SKIP(&text, "\"schema\":\"") || !read_string(&text, &ignored)
        || !SKIP(&text, ",\"table\":\"") || !read_string(&text, &ignored))
        return nullptr;
    return PyBytes_FromStringAndSize((const char *)first, text.at - first);
}

/* Locate the values of a row of this layout; return 0 if the row is not plain. prefixes
 * holds the text before each value.
 */
static int
read_json(PyObject *frame, PyObject *prefixes, int columns, Cell *cells)
{
    Text text = text_of(frame);
    if (!skip_to_table(&text))
        return 0;
    for (Cell *cell = cells; cell < cells + columns; cell++) {
        PyObject *prefix = PyTuple_GET_ITEM(prefixes, cell - cells);
        if (!skip(&text, PyBytes_AS_STRING(prefix), PyBytes_GET_SIZE(prefix))
            || !read_value(&text, cell, 0))
            return 0;
        if (cell->data && !cell->is_string && (*cell->data == 't' || *cell->data == 'f'))
            cell->size = 1; /* as Postgres prints a boolean */
    }
    return SKIP(&text, "}]}") && text.at == text.end;
}

#endif
