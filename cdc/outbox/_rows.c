/* The fast path from an output plugin's messages to events, for plain transactions.
 *
 * _rows.pyi documents the interface. The result equals that of cdc/relay/assembler.py
 * and RowMapper.event. Any unusual frame is returned untouched, so that Python handles
 * every error and special case.
 *
 * Source: "Logical Replication Message Formats" in the Postgres manual: Begin, Commit.
 */
#include "_boundaries.h"
#include "_event.h"

constexpr int MAX_COLUMNS = 256;

typedef struct {
    PyObject_HEAD
    PyObject *arguments; /* keeps the other references alive */
    Mapping mapping;
    unsigned int oid;
    PyObject *prefixes; /* the text before each wal2json value; NULL for pgoutput */
    int columns;
    unsigned int epoch; /* the first part of a position */
    PyObject *begin;    /* the constructors of Begin and Lsn */
    PyObject *lsn;
    TimeText committed; /* caches the last formatted commit time */
} Plan;

/* The open transaction. */
typedef struct {
    int is_open;
    PyObject *given; /* the Python Begin, borrowed; NULL if it began in this call */
    uint32_t xid;
    uint64_t commit_lsn;
    int64_t committed_at_us;
    int64_t read_at_us; /* set if the commit time is a replication origin's, else 0 */
    Py_ssize_t rows;
    /* Shared by all its events, and created with the first one. */
    PyObject *xid_header;
    PyObject *committed_header;
    PyObject *timestamp;
} Transaction;

/* The output of one call so far. */
typedef struct {
    PyObject *plans; /* the plans of other tables, borrowed; or NULL */
    PyObject *events;
    Py_ssize_t size;
    int64_t first_at_us; /* the time of the first event */
    Py_ssize_t ended;    /* the number of completed transactions */
    Transaction last;
    uint64_t last_end_lsn;
    Py_ssize_t whole; /* the number of events in completed transactions */
} Run;

static PyObject *name_position, *name_xid, *name_committed, *last_header;

/* Locate a row's values; return 0 if the row is not plain. */
static int
read_cells(const Plan *plan, PyObject *frame, Cell *cells)
{
    return plan->prefixes == nullptr
               ? read_tuple(frame, plan->oid, plan->columns, cells)
               : read_json(frame, plan->prefixes, plan->columns, cells);
}

/* Locate a row's values with this plan or its own table's; return that plan, or NULL.
 */
static Plan *
read_row(Plan *plan, PyObject *plans, PyObject *frame, Cell *cells)
{
    if (read_cells(plan, frame, cells))
        return (Plan *)Py_NewRef(plan);
    if (plans == nullptr || PyBytes_GET_SIZE(frame) < 5)
        return nullptr;
    PyObject *key = plan->prefixes
                        ? json_table(frame)
                        : PyLong_FromUnsignedLong(big_endian(text_of(frame).at + 1, 4));
    PyObject *other = key ? PyDict_GetItemWithError(plans, key) : nullptr;
    Py_XDECREF(key);
    if (other == nullptr || Py_TYPE(other) != Py_TYPE(plan)
        || !read_cells((Plan *)other, frame, cells))
        return nullptr;
    return (Plan *)Py_NewRef(other);
}

/* The time for records and latency; see Begin.timed_at_us in cdc/wal/changes.py. */
static int64_t
timed_at_us(const Transaction *one)
{
    return one->read_at_us ? one->read_at_us : one->committed_at_us;
}

/* Release the objects that a transaction's events share. */
static void
clear_headers(Transaction *one)
{
    Py_CLEAR(one->xid_header);
    Py_CLEAR(one->committed_header);
    Py_CLEAR(one->timestamp);
}

/* Write a zero-padded number backwards from its end; return its start. */
static inline char *
prepend_number(char *end, uint64_t number, unsigned int base, int width)
{
    for (; number > 0 || width > 0; number /= base, width--)
        *--end = "0123456789ABCDEF"[number % base];
    return end;
}

/* Create the objects that a transaction's events share; return -1 on error. */
static int
write_headers(Plan *plan, Transaction *open)
{
    TimeText *committed = &plan->committed;
    write_time(committed, open->committed_at_us);
    char text[10], *end = text + sizeof text;
    char *xid = prepend_number(end, open->xid, 10, 1);
    clear_headers(open);
    open->xid_header = header_of(name_xid, PyBytes_FromStringAndSize(xid, end - xid));
    open->committed_header =
        header_of(name_committed,
                  PyBytes_FromStringAndSize(committed->text, sizeof committed->text));
    open->timestamp = PyLong_FromLongLong(floor_of(timed_at_us(open), 1000));
    return open->xid_header && open->committed_header && open->timestamp ? 0 : -1;
}

/* Return the headers of the next row; TransactionHeaders.of in event_builder.py. */
static PyObject *
our_headers(const Plan *plan, const Transaction *open)
{
    char text[8 + 1 + 16 + 1 + 16], *end = text + sizeof text;
    char *at = prepend_number(end, (uint64_t)open->rows, 16, 8);
    *--at = '-';
    at = prepend_number(at, open->commit_lsn, 16, 16);
    *--at = '-';
    at = prepend_number(at, plan->epoch, 16, 4);
    PyObject *ours = header_of(name_position, PyBytes_FromStringAndSize(at, end - at));
    if (ours != nullptr)
        Py_SETREF(ours, PyTuple_Pack(3, ours, open->xid_header, open->committed_header));
    return ours;
}

/* Each of these returns 1 if it consumed the frame, 0 if the frame is not plain, and -1
 * on error.
 */

static int
take_row(Plan *plan, PyObject *frame, Transaction *open, Run *run)
{
    Cell cells[MAX_COLUMNS];
    PyObject *ours = nullptr, *event = nullptr;
    plan = open->is_open ? read_row(plan, run->plans, frame, cells) : nullptr;
    if (plan != nullptr && (open->timestamp != nullptr || write_headers(plan, open) == 0))
        ours = our_headers(plan, open);
    if (ours != nullptr)
        event = event_of(&plan->mapping, cells, ours, open->timestamp);
    Py_XDECREF(ours);
    Py_XDECREF(plan);
    if (event == nullptr)
        return PyErr_Occurred() ? -1 : 0;
    run->size += PyLong_AsSsize_t(PyTuple_GET_ITEM(event, EVENT_FIELDS - 1));
    int failed = PyList_Append(run->events, event);
    Py_DECREF(event);
    if (PyList_GET_SIZE(run->events) == 1)
        run->first_at_us = timed_at_us(open);
    open->rows++;
    return failed ? -1 : 1;
}

static int
take_begin(const Plan *plan, PyObject *frame, Transaction *open)
{
    Boundary begin;
    if (open->is_open
        || !(plan->prefixes ? read_json_boundary(frame, 'B', &begin)
                         : read_begin(frame, &begin)))
        return 0;
    open->is_open = 1;
    open->given = nullptr;
    open->commit_lsn = begin.commit_lsn;
    open->committed_at_us = begin.committed_at_us;
    open->read_at_us = 0;
    open->xid = begin.xid;
    open->rows = 0;
    clear_headers(open);
    return 1;
}

static int
take_commit(const Plan *plan, PyObject *frame, Transaction *open, Run *run)
{
    Boundary commit;
    Py_ssize_t count = PyList_GET_SIZE(run->events);
    /* The last event can be marked only if this call has built it. */
    if (!open->is_open || open->rows == 0 || count == 0
        || !(plan->prefixes ? read_json_boundary(frame, 'C', &commit)
                         : read_commit(frame, &commit))
        || commit.commit_lsn != open->commit_lsn || commit.end_lsn <= commit.commit_lsn)
        return 0;
    PyObject *newest = PyList_GET_ITEM(run->events, count - 1);
    PyObject *headers = PyTuple_GET_ITEM(newest, HEADERS_FIELD);
    /* Insert it before the commit time, like mark_last in cdc/outbox/event.py. */
    if (PyList_Insert(headers, PyList_GET_SIZE(headers) - 1, last_header) < 0)
        return -1;
    open->is_open = 0;
    run->ended++;
    run->last = *open; /* a shallow copy: *open still owns the references */
    run->last_end_lsn = commit.end_lsn;
    run->whole = count;
    return 1;
}

static int
take_frame(Plan *plan, PyObject *frame, Transaction *open, Run *run)
{
    /* The message type is the first byte for pgoutput, and follows {"action":" for
     * wal2json.
     */
    Py_ssize_t where = plan->prefixes ? 11 : 0;
    if (!PyBytes_CheckExact(frame) || PyBytes_GET_SIZE(frame) <= where)
        return 0;
    switch (PyBytes_AS_STRING(frame)[where]) {
    case 'I':
        return take_row(plan, frame, open, run);
    case 'B':
        return take_begin(plan, frame, open);
    case 'C':
        return take_commit(plan, frame, open, run);
    default:
        return 0;
    }
}

/* Return the Python Begin of a transaction. */
static PyObject *
begin_of(const Plan *plan, const Transaction *one)
{
    if (one->given != nullptr)
        return Py_NewRef(one->given);
    PyObject *lsn = PyObject_CallFunction(plan->lsn, "K",
                                          (unsigned long long)one->commit_lsn);
    return lsn ? PyObject_CallFunction(plan->begin, "INL", (unsigned int)one->xid, lsn,
                                       (long long)one->committed_at_us)
               : nullptr;
}

/* Return the last completed transaction and its end LSN, or None. */
static PyObject *
last_of(const Plan *plan, const Run *run)
{
    if (run->ended == 0)
        return Py_NewRef(Py_None);
    PyObject *begin = begin_of(plan, &run->last);
    PyObject *end = PyObject_CallFunction(plan->lsn, "K",
                                          (unsigned long long)run->last_end_lsn);
    PyObject *last = begin && end ? PyTuple_Pack(2, begin, end) : nullptr;
    Py_XDECREF(begin);
    Py_XDECREF(end);
    return last;
}

/* Build the result tuple; steals the frame. Return NULL on error. */
static PyObject *
result_of(const Plan *plan, const Run *run, const Transaction *open, PyObject *frame)
{
    PyObject *now = open->is_open ? begin_of(plan, open) : Py_NewRef(Py_None);
    PyObject *last = last_of(plan, run);
    if (now == nullptr || last == nullptr) {
        Py_XDECREF(now);
        Py_XDECREF(last);
        Py_XDECREF(frame);
        return nullptr;
    }
    return Py_BuildValue("(OnLnnNNnN)", run->events, run->size,
                         (long long)run->first_at_us, run->ended, run->whole, last, now,
                         open->is_open ? open->rows : 0,
                         frame ? frame : Py_NewRef(Py_None));
}

PyDoc_STRVAR(take_doc, "See cdc/outbox/_rows.pyi.");

static PyObject *
plan_take(Plan *plan, PyObject *arguments)
{
    PyObject *frames, *begun, *plans = nullptr, *result = nullptr, *frame = nullptr;
    Transaction open = {0};
    Py_ssize_t room;
    if (!PyArg_ParseTuple(arguments, "OOnn|O!", &frames, &begun, &open.rows, &room,
                          &PyDict_Type, &plans))
        return nullptr;
    if (!PyIter_Check(frames))
        return PyErr_Format(PyExc_TypeError, "frames are no iterator");
    if (begun != Py_None) {
        unsigned int xid;
        unsigned long long commit_lsn;
        long long committed_at_us, read_at_us;
        int is_from_origin;
        if (!PyArg_ParseTuple(begun, "IKLpL", &xid, &commit_lsn, &committed_at_us,
                              &is_from_origin, &read_at_us))
            return nullptr;
        open.is_open = 1;
        open.given = begun;
        open.xid = xid;
        open.commit_lsn = commit_lsn;
        open.committed_at_us = committed_at_us;
        open.read_at_us = read_at_us;
    }
    Run run = {.plans = plans, .events = PyList_New(0)};
    if (run.events == nullptr)
        return nullptr;
    int done = 1;
    while (done == 1 && (run.size == 0 || run.size < room)) {
        frame = PyIter_Next(frames);
        if (frame == nullptr)
            break;
        done = take_frame(plan, frame, &open, &run);
        if (done == 1)
            Py_CLEAR(frame);
    }
    if (PyErr_Occurred())
        Py_XDECREF(frame);
    else
        result = result_of(plan, &run, &open, frame);
    clear_headers(&open);
    Py_DECREF(run.events);
    return result;
}

static PyObject *
plan_event(Plan *plan, PyObject *const *arguments, Py_ssize_t count)
{
    if (count != 3 || !PyTuple_Check(arguments[1]))
        return PyErr_Format(PyExc_TypeError, "expected values, a tuple and a timestamp");
    PyObject *event = nullptr, *values = PySequence_Tuple(arguments[0]);
    Cell cells[MAX_COLUMNS];
    bool is_plain = values != nullptr && PyTuple_GET_SIZE(values) >= plan->columns;
    for (int i = 0; is_plain && i < plan->columns; i++) {
        PyObject *one = PyTuple_GET_ITEM(values, i);
        cells[i] = (Cell){0};
        if (PyBytes_CheckExact(one))
            cells[i] = (Cell){text_of(one).at, PyBytes_GET_SIZE(one), .object = one};
        else
            is_plain = one == Py_None;
    }
    if (is_plain)
        event = event_of(&plan->mapping, cells, arguments[1], arguments[2]);
    Py_XDECREF(values);
    return event || PyErr_Occurred() ? event : Py_NewRef(Py_None);
}

/* The arguments of a plan are checked once, so that rows need no checks. */

static int
are_fields(PyObject *fields, int columns, int allows_text)
{
    for (Py_ssize_t at, i = 0; i < PyTuple_GET_SIZE(fields); i++) {
        PyObject *field = PyTuple_GET_ITEM(fields, i), *any;
        if (!(allows_text && PyBytes_Check(field))
            && !(PyArg_ParseTuple(field, "nOO", &at, &any, &any) && at < columns))
            return 0;
    }
    return 1;
}

static int
is_valid(const Plan *plan)
{
    const Mapping *mapping = &plan->mapping;
    for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(mapping->templates); i++) {
        PyObject *template = PyTuple_GET_ITEM(mapping->templates, i), *name, *parts;
        if (!PyArg_ParseTuple(template, "UO!", &name, &PyTuple_Type, &parts)
            || !are_fields(parts, plan->columns, 1))
            return 0;
    }
    Py_ssize_t prefixes = PyTuple_GET_SIZE(plan->prefixes);
    for (Py_ssize_t i = 0; i < prefixes; i++)
        if (!PyBytes_Check(PyTuple_GET_ITEM(plan->prefixes, i)))
            return 0;
    return plan->columns <= MAX_COLUMNS && (prefixes == 0 || prefixes == plan->columns)
           && PyTuple_GET_SIZE(mapping->fields) == ROLES
           && are_fields(mapping->fields, plan->columns, 0)
           && are_fields(mapping->places, plan->columns, 0)
           && PyType_IsSubtype(mapping->event, &PyTuple_Type);
}

static PyObject *
plan_new(PyTypeObject *type, PyObject *arguments, PyObject *Py_UNUSED(names))
{
    Plan *plan = (Plan *)type->tp_alloc(type, 0);
    if (plan == nullptr)
        return nullptr;
    Mapping *to = &plan->mapping;
    plan->arguments = Py_NewRef(arguments);
    plan->committed.second = INT64_MIN;
    if (!PyArg_ParseTuple(arguments, "(IO!i)O!O!(O!O!O)SO!(nn)I(O!OO)", &plan->oid,
                          &PyTuple_Type, &plan->prefixes, &plan->columns, &PyTuple_Type,
                          &to->fields, &PyTuple_Type, &to->templates, &PyTuple_Type,
                          &to->places, &PyDict_Type, &to->topics, &to->topic,
                          &to->forbidden, &PyDict_Type, &to->anomalies,
                          &to->event_overhead, &to->header_overhead, &plan->epoch,
                          &PyType_Type, &to->event, &plan->begin, &plan->lsn)
        || !is_valid(plan)) {
        Py_DECREF(plan);
        return PyErr_Occurred() ? nullptr : PyErr_Format(PyExc_ValueError, "invalid plan");
    }
    if (PyTuple_GET_SIZE(plan->prefixes) == 0)
        plan->prefixes = nullptr;
    return (PyObject *)plan;
}

static void
plan_dealloc(Plan *plan)
{
    PyTypeObject *type = Py_TYPE(plan);
    Py_XDECREF(plan->arguments);
    type->tp_free(plan);
    Py_DECREF(type);
}

static PyMethodDef plan_methods[] = {
    {"take", (PyCFunction)plan_take, METH_VARARGS, take_doc},
    {"event", (PyCFunction)(void (*)(void))plan_event, METH_FASTCALL, take_doc},
    {nullptr, nullptr, 0, nullptr},
};

static PyType_Slot plan_slots[] = {
    {Py_tp_new, plan_new},
    {Py_tp_dealloc, plan_dealloc},
    {Py_tp_methods, plan_methods},
    {0, nullptr},
};

static PyType_Spec plan_spec = {
    .name = "cdc.outbox._rows.Plan",
    .basicsize = sizeof(Plan),
    .flags = Py_TPFLAGS_DEFAULT,
    .slots = plan_slots,
};

static struct PyModuleDef module = {
    PyModuleDef_HEAD_INIT,
    .m_name = "cdc.outbox._rows",
    .m_size = -1,
};

PyMODINIT_FUNC
PyInit__rows()
{
    PyObject *made = PyModule_Create(&module);
    PyObject *plan = made ? PyType_FromSpec(&plan_spec) : nullptr;
    name_id = PyUnicode_InternFromString("id");
    name_type = PyUnicode_InternFromString("type");
    name_position = PyUnicode_InternFromString("cdc.position");
    name_xid = PyUnicode_InternFromString("cdc.xid");
    name_committed = PyUnicode_InternFromString("cdc.committed");
    reserved_header = PyUnicode_InternFromString("reserved_header");
    no_key = PyUnicode_InternFromString("no_key");
    last_header = Py_BuildValue("(sy)", "cdc.last", "1");
    if (!plan || !name_id || !name_type || !name_position || !name_xid
        || !name_committed || !reserved_header || !no_key || !last_header
        || PyModule_AddObjectRef(made, "Plan", plan) < 0)
        Py_CLEAR(made);
    Py_XDECREF(plan);
    return made;
}
