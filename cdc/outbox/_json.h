/* Strict JSON scanning (RFC 8259), shared by wal2json rows and the headers column.
 *
 * Readers return 0 for invalid or unsupported input; Python then decides what it means.
 */
#ifndef WALFERRY_JSON_H
#define WALFERRY_JSON_H

#include "_cells.h"

constexpr int MAX_DEPTH = 64;

typedef struct {
    const unsigned char *at, *end;
} Text;

static inline Text
text_of(PyObject *bytes)
{
    const unsigned char *first = (const unsigned char *)PyBytes_AS_STRING(bytes);
    return (Text){first, first + PyBytes_GET_SIZE(bytes)};
}

static inline int
skip(Text *text, const char *expected, Py_ssize_t size)
{
    if (text->end - text->at < size || memcmp(text->at, expected, size) != 0)
        return 0;
    text->at += size;
    return 1;
}

#define SKIP(text, literal) skip(text, literal, sizeof literal - 1)

static inline void
skip_blanks(Text *text)
{
    while (SKIP(text, " ") || SKIP(text, "\n") || SKIP(text, "\t") || SKIP(text, "\r"))
        ;
}

/* Skip one punctuation character and the blanks around it. */
static inline int
skip_token(Text *text, char token)
{
    skip_blanks(text);
    if (!skip(text, &token, 1))
        return 0;
    skip_blanks(text);
    return 1;
}

static int
skip_digits(Text *text)
{
    const unsigned char *first = text->at;
    while (text->at < text->end && *text->at >= '0' && *text->at <= '9')
        text->at++;
    return text->at > first;
}

static int
skip_integer(Text *text)
{
    return SKIP(text, "0") || skip_digits(text);
}

static int
skip_number(Text *text)
{
    SKIP(text, "-");
    if (!skip_integer(text) || (SKIP(text, ".") && !skip_digits(text)))
        return 0;
    if (!SKIP(text, "e") && !SKIP(text, "E"))
        return 1;
    if (!SKIP(text, "+"))
        SKIP(text, "-");
    return skip_digits(text);
}

/* Return a hex digit's value, or 255. A table: branches mispredict on random bytes. */
static inline unsigned char
digit_of(unsigned char sign)
{
    static const unsigned char plus_one[256] = {
        ['0'] = 1,  2,  3,  4,  5,  6,  7, 8, 9, 10,
        ['A'] = 11, 12, 13, 14, 15, 16,
        ['a'] = 11, 12, 13, 14, 15, 16,
    };
    return (unsigned char)(plus_one[sign] - 1);
}

/* Read a number of so many digits. */
static inline int
read_number(Text *text, int fewest, int most, int base, uint64_t *number)
{
    int count = 0;
    *number = 0;
    for (; count < most && text->at < text->end; count++, text->at++) {
        int digit = digit_of(*text->at);
        if (digit >= base)
            break;
        *number = *number * base + digit;
    }
    return count >= fewest;
}

/* Read what follows a backslash, as a code point. A lone surrogate has none. */
static inline int
read_escape(Text *text, uint64_t *code)
{
    static const char meanings[256] = {
        ['"'] = '"',  ['\\'] = '\\', ['/'] = '/',  ['b'] = '\b',
        ['f'] = '\f', ['n'] = '\n',  ['r'] = '\r', ['t'] = '\t',
    };
    uint64_t low;
    if (!SKIP(text, "u"))
        return text->at < text->end && (*code = meanings[*text->at++]) != 0;
    if (!read_number(text, 4, 4, 16, code))
        return 0;
    if (*code < 0xD800 || *code > 0xDFFF)
        return 1;
    if (*code > 0xDBFF || !SKIP(text, "\\u") || !read_number(text, 4, 4, 16, &low)
        || low < 0xDC00 || low > 0xDFFF)
        return 0;
    *code = 0x10000 + ((*code - 0xD800) << 10) + (low - 0xDC00);
    return 1;
}

/* Skip the rest of a multi-byte UTF-8 character (RFC 3629, section 4). */
static inline int
skip_continuation(Text *text, unsigned char lead)
{
    int more = lead >= 0xF0 ? 3 : lead >= 0xE0 ? 2 : 1;
    int low = lead == 0xE0 ? 0xA0 : lead == 0xF0 ? 0x90 : 0x80;
    int high = lead == 0xED ? 0x9F : lead == 0xF4 ? 0x8F : 0xBF;
    if (lead < 0xC2 || lead > 0xF4 || text->end - text->at < more)
        return 0;
    for (; more > 0; more--, text->at++, low = 0x80, high = 0xBF)
        if (*text->at < low || *text->at > high)
            return 0;
    return 1;
}

/* Count how many of the next eight bytes are ASCII that needs no escape. */
static inline int
ordinary_bytes(const unsigned char *at)
{
    const uint64_t ones = UINT64_MAX / 255;
    uint64_t word;
    memcpy(&word, at, 8);
#if PY_BIG_ENDIAN
    word = __builtin_bswap64(word);
#endif
    /* A subtraction sets the top bit of the first byte that is too small for it. */
    uint64_t special = (word | (word - ones * 0x20) | ((word ^ ones * '"') - ones)
                        | ((word ^ ones * '\\') - ones))
                       & ones * 0x80;
    return special ? __builtin_ctzll(special) / 8 : 8;
}

/* Read a string whose opening quote has been skipped. */
static int
read_string(Text *text, Cell *cell)
{
    Text rest = *text;
    uint64_t code;
    *cell = (Cell){.data = rest.at, .is_string = 1};
    while (rest.at < rest.end) {
        if (rest.end - rest.at >= 8) {
            int ordinary = ordinary_bytes(rest.at);
            rest.at += ordinary;
            if (ordinary == 8)
                continue;
        }
        unsigned char sign = *rest.at++;
        if (sign == '"') {
            cell->size = rest.at - 1 - cell->data;
            *text = rest;
            return 1;
        }
        cell->is_escaped |= sign == '\\';
        if (sign < 0x20 || (sign == '\\' && !read_escape(&rest, &code))
            || (sign >= 0x80 && !skip_continuation(&rest, sign)))
            return 0;
    }
    return 0;
}

static int
read_name(Text *text, Cell *name)
{
    return SKIP(text, "\"") && read_string(text, name) && skip_token(text, ':');
}

/* Read a value: a string's content, no data for null, otherwise its source text. */
static int
read_value(Text *text, Cell *cell, int depth_left)
{
    if (SKIP(text, "\""))
        return read_string(text, cell);
    *cell = (Cell){0};
    if (SKIP(text, "null"))
        return 1;
    cell->data = text->at;
    if (depth_left > 0 && (SKIP(text, "{") || SKIP(text, "["))) {
        const char closing = *cell->data == '{' ? '}' : ']';
        Cell inner;
        for (int count = 0; skip_blanks(text), !skip(text, &closing, 1); count = 1)
            if ((count && !skip_token(text, ','))
                || (closing == '}' && !read_name(text, &inner))
                || !read_value(text, &inner, depth_left - 1))
                return 0;
    }
    else if (!SKIP(text, "true") && !SKIP(text, "false") && !skip_number(text))
        return 0;
    cell->size = text->at - cell->data;
    return 1;
}

static inline unsigned char *
write_utf8(unsigned char *to, uint64_t code)
{
    static const unsigned char leads[] = {0, 0xC0, 0xE0, 0xF0};
    int more = code < 0x80 ? 0 : code < 0x800 ? 1 : code < 0x10000 ? 2 : 3;
    *to++ = (unsigned char)(leads[more] | code >> 6 * more);
    while (more--)
        *to++ = 0x80 | (code >> 6 * more & 0x3F);
    return to;
}

/* Return a string that read_string accepted, without its escapes. It never grows. */
static PyObject *
unescaped(const Cell *cell)
{
    PyObject *bytes = PyBytes_FromStringAndSize(nullptr, cell->size);
    if (bytes == nullptr)
        return nullptr;
    unsigned char *first = (unsigned char *)PyBytes_AS_STRING(bytes), *to = first;
    Text rest = {cell->data, cell->data + cell->size};
    while (rest.at < rest.end) {
        const unsigned char *escape = memchr(rest.at, '\\', rest.end - rest.at);
        Py_ssize_t size = (escape ? escape : rest.end) - rest.at;
        uint64_t code;
        memcpy(to, rest.at, size);
        to += size;
        rest.at += size;
        if (SKIP(&rest, "\\") && read_escape(&rest, &code))
            to = write_utf8(to, code);
    }
    _PyBytes_Resize(&bytes, to - first);
    return bytes;
}

/* Return a value as bytes, or None. */
static PyObject *
bytes_of(const Cell *cell)
{
    if (cell->data == nullptr)
        return Py_NewRef(Py_None);
    if (cell->object != nullptr)
        return Py_NewRef(cell->object);
    if (cell->is_escaped)
        return unescaped(cell);
    return PyBytes_FromStringAndSize((const char *)cell->data, cell->size);
}

#endif
