/* Converts between timestamp text and microseconds since 1970-01-01. */
#ifndef WALFERRY_TIMES_H
#define WALFERRY_TIMES_H

#include "_json_cells.h"

/* 2000-01-01. */
constexpr int64_t POSTGRES_EPOCH_US = 946684800000000;
/* The years 1 to 9999, as in cdc/wal/changes.py. */
constexpr int64_t OLDEST_US = -62135596800000000;
constexpr int64_t NEWEST_US = 253402300799000000;

/* Parse a date into days since 1970-01-01. */
static int
read_date(Text *text, int64_t *days)
{
    static const int before[] = {0,   31,  59,  90,  120, 151, 181,
                                 212, 243, 273, 304, 334, 365};
    uint64_t year, month, day;
    if (!read_number(text, 4, 4, 10, &year) || !SKIP(text, "-")
        || !read_number(text, 2, 2, 10, &month) || !SKIP(text, "-")
        || !read_number(text, 2, 2, 10, &day) || year < 1970 || month < 1 || month > 12)
        return 0;
    bool has_leap_day = month == 2 && year % 4 == 0 && (year % 100 || year % 400 == 0);
    if (day < 1 || (int)day > before[month] - before[month - 1] + has_leap_day)
        return 0;
    /* Count the leap days before this date. */
    uint64_t passed = month > 2 ? year : year - 1;
    int64_t leap_days = passed / 4 - passed / 100 + passed / 400;
    *days = 365 * ((int64_t)year - 1970) + leap_days - 477 /* leap days before 1970 */
            + before[month - 1] + (int64_t)day - 1;
    return 1;
}

/* Parse "2026-11-30 21:12:35.553895+00" into microseconds since 1970. */
static int
read_time(Text *text, int64_t *us)
{
    int64_t days;
    uint64_t hour, minute, second, fraction = 0, ahead_h, ahead_min = 0;
    if (!read_date(text, &days) || !SKIP(text, " ")
        || !read_number(text, 2, 2, 10, &hour) || !SKIP(text, ":")
        || !read_number(text, 2, 2, 10, &minute) || !SKIP(text, ":")
        || !read_number(text, 2, 2, 10, &second) || hour > 23 || minute > 59
        || second > 59)
        return 0;
    if (SKIP(text, ".")) {
        const unsigned char *first = text->at;
        if (!read_number(text, 1, 6, 10, &fraction))
            return 0;
        for (Py_ssize_t digits = text->at - first; digits < 6; digits++)
            fraction *= 10;
    }
    bool is_behind = SKIP(text, "-");
    if ((!is_behind && !SKIP(text, "+")) || !read_number(text, 2, 2, 10, &ahead_h)
        || (SKIP(text, ":") && !read_number(text, 2, 2, 10, &ahead_min)) || ahead_h > 23
        || ahead_min > 59)
        return 0;
    int64_t ahead_s = (int64_t)(ahead_h * 3600 + ahead_min * 60) * (is_behind ? -1 : 1);
    int64_t seconds = days * 86400 + (int64_t)(hour * 3600 + minute * 60 + second);
    *us = (seconds - ahead_s) * 1000000 + (int64_t)fraction;
    return *us <= NEWEST_US;
}

/* Floor division, as in Python. */
static int64_t
floor_of(int64_t number, int64_t divisor)
{
    int64_t quotient = number / divisor;
    return quotient * divisor > number ? quotient - 1 : quotient;
}

static char *
write_number(char *to, int64_t number, int digits, char behind)
{
    to[digits] = behind;
    for (int at = digits - 1; at >= 0; at--, number /= 10)
        to[at] = (char)('0' + number % 10);
    return to + digits + 1;
}

/* A formatted time, cached because many transactions commit in the same second. */
typedef struct {
    int64_t second;
    char text[27]; /* 2026-01-31T12:00:00.123456Z */
} TimeText;

constexpr int FRACTION_AT = 20;

static void
write_second(char *to, int64_t seconds)
{
    int64_t days = floor_of(seconds, 86400);
    int64_t of_day = seconds - days * 86400;
    /* Counted from 0000-03-01, a leap day is the last of its year, and 400 years always
       have 146,097 days. */
    int64_t since_march = days + 719468, cycles = floor_of(since_march, 146097);
    int64_t day = since_march - cycles * 146097;
    int64_t year = (day - day / 1460 + day / 36524 - day / 146096) / 365;
    day -= 365 * year + year / 4 - year / 100;
    int64_t month = (5 * day + 2) / 153; /* five months have 153 days, 0 is March */
    day -= (153 * month + 2) / 5;
    year += 400 * cycles + (month > 9);
    to = write_number(to, year, 4, '-');
    to = write_number(to, month > 9 ? month - 9 : month + 3, 2, '-');
    to = write_number(to, day + 1, 2, 'T');
    to = write_number(to, of_day / 3600, 2, ':');
    to = write_number(to, of_day / 60 % 60, 2, ':');
    write_number(to, of_day % 60, 2, '.');
}

/* Write a time as time_text in cdc/outbox/times.py does. */
static void
write_time(TimeText *time, int64_t us)
{
    int64_t second = floor_of(us, 1000000);
    if (second != time->second)
        write_second(time->text, second);
    time->second = second;
    write_number(time->text + FRACTION_AT, us - second * 1000000, 6, 'Z');
}

#endif
