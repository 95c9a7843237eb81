/* Builds the event of one row, like RowMapper._event in event_builder.py.
 *
 * NULL or 0 without an exception means that the row is left to Python.
 */
#ifndef WALFERRY_EVENT_H
#define WALFERRY_EVENT_H

#include "_json.h"

constexpr int EVENT_FIELDS = 8;
constexpr int HEADERS_FIELD = 4;
constexpr int RECENT_HEADERS = 32;
constexpr int RECENT_BYTES = 256;

enum role { ID, KEY, TYPE, PAYLOAD, HEADERS, PARTITION_KEY, PARTITION, TIMESTAMP, ROLES };

/* See _rows.pyi. The references are borrowed from the plan's arguments. */
typedef struct {
    PyObject *fields, *templates;
    PyObject *places, *topics, *topic;
    PyObject *forbidden, *anomalies;
    Py_ssize_t event_overhead, header_overhead;
    PyTypeObject *event;
} Mapping;

/* The event that is being built. */
typedef struct {
    PyObject *headers;
    Py_ssize_t size, reserved;
    int lacks_type;
} Draft;

static PyObject *name_id, *name_type, *reserved_header, *no_key;

static Py_ssize_t
column_of(PyObject *field)
{
    return PyLong_AsSsize_t(PyTuple_GET_ITEM(field, 0));
}

static Py_ssize_t
size_of(PyObject *value)
{
    return PyBytes_Check(value) ? PyBytes_GET_SIZE(value) : 0;
}

static PyObject *
unhexed(const Cell *cell)
{
    Text text = {cell->data, cell->data + cell->size};
    /* wal2json drops the prefix, except for a domain. */
    bool has_prefix = cell->is_string ? SKIP(&text, "\\\\x") : SKIP(&text, "\\x");
    if ((!has_prefix && !cell->is_string) || (text.end - text.at) % 2)
        return nullptr;
    PyObject *bytes = PyBytes_FromStringAndSize(nullptr, (text.end - text.at) / 2);
    if (bytes == nullptr)
        return nullptr;
    unsigned char seen = 0, *to = (unsigned char *)PyBytes_AS_STRING(bytes);
    for (; text.at < text.end; text.at += 2) {
        unsigned char high = digit_of(text.at[0]), low = digit_of(text.at[1]);
        seen |= high | low;
        *to++ = (unsigned char)(high << 4 | low);
    }
    if (seen > 15)
        Py_CLEAR(bytes);
    return bytes;
}

/* Field.read in fields.py. */
static PyObject *
read_field(PyObject *field, const Cell *cells)
{
    Py_ssize_t at = column_of(field);
    if (at < 0)
        return Py_NewRef(Py_None);
    bool is_hex = PyTuple_GET_ITEM(field, 1) == Py_True && cells[at].data != nullptr;
    PyObject *value = is_hex ? unhexed(&cells[at]) : bytes_of(&cells[at]);
    PyObject *convert = PyTuple_GET_ITEM(field, 2);
    if (value != nullptr && convert != Py_None) {
        Py_SETREF(value, PyObject_CallOneArg(convert, value));
        /* Python raises it again, and names the row. */
        if (value == nullptr && PyErr_ExceptionMatches(PyExc_Exception))
            PyErr_Clear();
    }
    return value;
}

/* HeaderTemplate.render in fields.py. */
static PyObject *
render(PyObject *parts, const Cell *cells)
{
    PyObject *text = PyBytes_FromStringAndSize("", 0);
    for (Py_ssize_t i = 0; text != nullptr && i < PyTuple_GET_SIZE(parts); i++) {
        PyObject *part = PyTuple_GET_ITEM(parts, i);
        part = PyBytes_Check(part) ? Py_NewRef(part) : read_field(part, cells);
        if (part == nullptr || PyTuple_GET_SIZE(parts) == 1)
            Py_SETREF(text, part);
        else if (part == Py_None)
            Py_DECREF(part);
        else
            PyBytes_ConcatAndDel(&text, part);
    }
    return text;
}

/* Return (name, value); steals the value, which may be NULL. */
static PyObject *
header_of(PyObject *name, PyObject *value)
{
    PyObject *header = value ? PyTuple_New(2) : nullptr;
    if (header == nullptr) {
        Py_XDECREF(value);
        return nullptr;
    }
    PyTuple_SET_ITEM(header, 0, Py_NewRef(name));
    PyTuple_SET_ITEM(header, 1, value);
    PyObject_GC_UnTrack(header); /* text cannot form a cycle */
    return header;
}

/* The last short header at each index. Consecutive events share most names and many
   values, and allocating and freeing objects is the largest cost of an event. */
static PyObject *recent[RECENT_HEADERS];

static PyObject **
recent_header(const Draft *draft)
{
    return &recent[PyList_GET_SIZE(draft->headers) % RECENT_HEADERS];
}

static int
equals(Text text, const void *data, Py_ssize_t size)
{
    return skip(&text, data, size) && text.at == text.end;
}

/* Steals the value, which may be NULL. */
static int
add_header(Draft *draft, PyObject *name, PyObject *value, Py_ssize_t overhead)
{
    if (value == nullptr)
        return 0;
    Py_ssize_t size = size_of(value);
    bool is_short = PyBytes_Check(value) && overhead + size <= RECENT_BYTES;
    PyObject **slot = recent_header(draft), *header = *slot;
    if (is_short && header && PyTuple_GET_ITEM(header, 0) == name
        && equals(text_of(PyTuple_GET_ITEM(header, 1)), PyBytes_AS_STRING(value), size)) {
        Py_INCREF(header);
        Py_DECREF(value);
    }
    else if ((header = header_of(name, value)) == nullptr)
        return 0;
    else if (is_short)
        Py_XSETREF(*slot, Py_NewRef(header));
    draft->size += overhead + size;
    int failed = PyList_Append(draft->headers, header);
    Py_DECREF(header);
    return !failed;
}

static int
add_templates(Draft *draft, const Mapping *mapping, const Cell *cells)
{
    for (Py_ssize_t size, i = 0; i < PyTuple_GET_SIZE(mapping->templates); i++) {
        PyObject *template = PyTuple_GET_ITEM(mapping->templates, i);
        PyObject *name = PyTuple_GET_ITEM(template, 0);
        if (PyUnicode_AsUTF8AndSize(name, &size) == nullptr
            || !add_header(draft, name, render(PyTuple_GET_ITEM(template, 1), cells),
                           mapping->header_overhead + size))
            return 0;
    }
    return 1;
}

/* is_reserved in headers_column.py. */
static int
is_reserved(Text name)
{
    return SKIP(&name, "cdc.")
           || ((SKIP(&name, "id") || SKIP(&name, "type")) && name.at == name.end);
}

static int
has_type_column(const Mapping *mapping)
{
    return column_of(PyTuple_GET_ITEM(mapping->fields, TYPE)) >= 0;
}

/* Make a member the event's type, which sinks expect in second place. */
static int
set_type(Draft *draft, const Mapping *mapping, const Cell *value)
{
    PyObject *header = header_of(name_type, bytes_of(value));
    if (header == nullptr)
        return 0;
    draft->lacks_type = 0;
    draft->size += size_of(PyTuple_GET_ITEM(header, 1));
    if (has_type_column(mapping))
        return PyList_SetItem(draft->headers, 1, header) == 0;
    int failed = PyList_Insert(draft->headers, 1, header);
    Py_DECREF(header);
    return !failed;
}

static int
add_member(Draft *draft, const Mapping *mapping, Text name, const Cell *value)
{
    Py_ssize_t size = name.end - name.at;
    if (draft->lacks_type && equals(name, "type", 4))
        return set_type(draft, mapping, value);
    if (is_reserved(name)) {
        draft->reserved++;
        return 1;
    }
    if (size > 0 && equals(text_of(mapping->forbidden), name.at, size))
        return 0;
    PyObject *last = *recent_header(draft), *text = last ? PyTuple_GET_ITEM(last, 0) : nullptr;
    if (text && PyUnicode_IS_ASCII(text)
        && equals(name, PyUnicode_DATA(text), PyUnicode_GET_LENGTH(text)))
        Py_INCREF(text);
    else
        text = PyUnicode_DecodeUTF8((const char *)name.at, size, nullptr);
    int is_added =
        text && add_header(draft, text, bytes_of(value), mapping->header_overhead + size);
    Py_XDECREF(text);
    return is_added;
}

/* Add the members of the headers column; header_pairs in headers_column.py. */
static int
add_column(Draft *draft, const Mapping *mapping, Text text)
{
    /* The usual ways to write no headers; Python recognizes the others. */
    if (text.at == text.end || SKIP(&text, "null") || SKIP(&text, "[]")
        || SKIP(&text, "\"\"") || SKIP(&text, "\"{}\"") || SKIP(&text, "\"[]\"")
        || SKIP(&text, "\"null\""))
        return text.at == text.end;
    if (!skip_token(&text, '{'))
        return 0;
    for (int count = 0; !skip_token(&text, '}'); count = 1) {
        Cell name, value;
        PyObject *copy = nullptr;
        if ((count && !skip_token(&text, ',')) || !read_name(&text, &name)
            || !read_value(&text, &value, MAX_DEPTH)
            || (name.is_escaped && (copy = unescaped(&name)) == nullptr))
            return 0;
        Text plain = copy ? text_of(copy) : (Text){name.data, name.data + name.size};
        int is_added = add_member(draft, mapping, plain, &value);
        Py_XDECREF(copy);
        if (!is_added)
            return 0;
    }
    return text.at == text.end;
}

/* Return the topic, if Python has validated it for an earlier row. */
static PyObject *
topic_of(const Mapping *mapping, const Cell *cells)
{
    Py_ssize_t count = PyTuple_GET_SIZE(mapping->places);
    if (count == 0)
        return Py_NewRef(mapping->topic);
    PyObject *key = PyTuple_New(count), *topic = nullptr;
    for (Py_ssize_t i = 0; key != nullptr && i < count; i++) {
        PyObject *value = read_field(PyTuple_GET_ITEM(mapping->places, i), cells);
        PyTuple_SET_ITEM(key, i, value);
        if (value == nullptr)
            Py_CLEAR(key);
    }
    if (key != nullptr)
        topic = PyDict_GetItemWithError(mapping->topics,
                                        count == 1 ? PyTuple_GET_ITEM(key, 0) : key);
    Py_XDECREF(key);
    return Py_XNewRef(topic);
}

static int
count_anomaly(const Mapping *mapping, PyObject *name, Py_ssize_t more)
{
    if (more == 0)
        return 1;
    PyObject *count = PyDict_GetItem(mapping->anomalies, name);
    count = PyLong_FromSsize_t(more + (count ? PyLong_AsSsize_t(count) : 0));
    bool is_counted = count && PyDict_SetItem(mapping->anomalies, name, count) == 0;
    Py_XDECREF(count);
    return is_counted;
}

static PyObject *
first_of(PyObject *value, PyObject *fallback)
{
    return value != Py_None ? value : fallback;
}

static int
add_headers(Draft *draft, const Mapping *mapping, const Cell *cells, PyObject **values,
            PyObject *ours)
{
    int has_type = has_type_column(mapping);
    draft->lacks_type = values[TYPE] == Py_None;
    /* Reserve room for the usual number: growing a list copies it. */
    if ((draft->headers = PyList_New(10)) == nullptr)
        return 0;
    Py_SET_SIZE(draft->headers, 0);
    if (!add_header(draft, name_id, Py_NewRef(values[ID]), 0)
        || (has_type && !add_header(draft, name_type, Py_NewRef(values[TYPE]), 0))
        || !add_templates(draft, mapping, cells))
        return 0;
    if (PyBytes_Check(values[HEADERS])
        && !add_column(draft, mapping, text_of(values[HEADERS])))
        return 0;
    for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(ours); i++)
        if (PyList_Append(draft->headers, PyTuple_GET_ITEM(ours, i)) < 0)
            return 0;
    return 1;
}

/* Return an instance of a named tuple; steals the fields, any of which may be NULL. */
static PyObject *
tuple_of(PyTypeObject *type, PyObject **fields)
{
    PyObject *event = type->tp_alloc(type, EVENT_FIELDS);
    for (int i = 0; i < EVENT_FIELDS; i++) {
        if (fields[i] == nullptr)
            Py_CLEAR(event);
        if (event != nullptr)
            PyTuple_SET_ITEM(event, i, fields[i]);
        else
            Py_XDECREF(fields[i]);
    }
    return event;
}

/* Return the event of a row. ours: a tuple of its last headers. */
static PyObject *
event_of(const Mapping *mapping, const Cell *cells, PyObject *ours, PyObject *timestamp)
{
    PyObject *event = nullptr, *values[ROLES] = {0}, *topic = topic_of(mapping, cells);
    Draft draft = {.size = mapping->event_overhead};
    int is_read = topic != nullptr;
    for (int role = 0; is_read && role < ROLES; role++) {
        values[role] = read_field(PyTuple_GET_ITEM(mapping->fields, role), cells);
        is_read = values[role] != nullptr;
    }
    PyObject *id = values[ID], *key = values[KEY], *payload = values[PAYLOAD];
    if (is_read && PyBytes_Check(id) && first_of(key, payload) != Py_None
        && add_headers(&draft, mapping, cells, values, ours)
        && count_anomaly(mapping, reserved_header, draft.reserved)
        && count_anomaly(mapping, no_key, key == Py_None)) {
        PyObject *fields[EVENT_FIELDS] = {
            PyUnicode_DecodeUTF8(PyBytes_AS_STRING(id), PyBytes_GET_SIZE(id), "replace"),
            Py_NewRef(topic),
            Py_NewRef(key),
            Py_NewRef(payload),
            Py_NewRef(draft.headers),
            Py_NewRef(first_of(values[TIMESTAMP], timestamp)),
            Py_NewRef(first_of(values[PARTITION], first_of(values[PARTITION_KEY], key))),
            PyLong_FromSsize_t(draft.size + size_of(key) + size_of(payload)),
        };
        event = tuple_of(mapping->event, fields);
    }
    for (int role = 0; role < ROLES; role++)
        Py_XDECREF(values[role]);
    Py_XDECREF(draft.headers);
    Py_XDECREF(topic);
    return event;
}

#endif
