"""The Lua scripts. Each runs atomically, but is not rolled back after an error.

The active relay keeps its state in a hash. ``owner`` is the token of the newest
session. ``serial`` counts the calls that have appended, and so reveals lost writes.
``position`` is the ``cdc.position`` of the last appended event, and ``history`` names
the period within which such positions are unique (see ``Sink.history``).

All scripts are allowed to run when the server is out of memory; otherwise the relay
could not even trim its streams.
"""

from __future__ import annotations

from typing import Final

CLAIM: Final = """#!lua flags=allow-oom
redis.call('HSET', KEYS[1], 'owner', ARGV[1])
return redis.call('HMGET', KEYS[1], 'serial', 'history', 'position')
"""
"""Takes ownership of the state, which fences earlier sessions; returns their progress.
"""

APPEND: Final = """#!lua flags=allow-oom
local state, streams, tasks, unreported = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local owner, history, percent = ARGV[1], ARGV[2], tonumber(ARGV[3])
if owner ~= '' and redis.call('HGET', state, 'owner') ~= owner then
    return {'fenced'}
end

local memory = redis.call('INFO', 'memory')
local used = tonumber(memory:match('used_memory:(%d+)') or 0)
local most = tonumber(memory:match('maxmemory:(%d+)') or 0)
if most > 0 and used + #ARGV[4] > most * percent / 100 then
    return {'full', used, most}
end

local content = cmsgpack.unpack(ARGV[4])
local commands, positions, stream_names, task_topics = unpack(content)
-- Whatever could fail comes first, so that the position is stored after any append.
local serial = owner ~= '' and redis.call('HINCRBY', state, 'serial', 1) or 0
for _, topic in ipairs(task_topics) do
    redis.call('SADD', tasks, topic)
end
local deleted = {}
for _, name in ipairs(stream_names) do
    if redis.call('SADD', streams, name) == 0 and redis.call('EXISTS', name) == 0 then
        deleted[#deleted + 1] = name
        -- Only the relay can store a loss, and this append erases the evidence.
        if owner == '' then
            redis.call('SADD', unreported, name)
        end
    end
end

local done, position, failure = 0, '', ''
for index, command in ipairs(commands) do
    local reply = redis.pcall(unpack(command))
    if type(reply) == 'table' and reply.err then
        failure = reply.err
        break
    end
    done = index
    if positions[index] ~= '' then
        position = positions[index]
    end
end
if position ~= '' then
    redis.call('HSET', state, 'history', history, 'position', position)
end
-- A stream that could not be created must not look deleted later.
for _, name in ipairs(failure ~= '' and stream_names or {}) do
    if redis.call('TYPE', name).ok ~= 'stream' then
        redis.call('SREM', streams, name)
    end
end
return {'done', serial, done, failure, deleted}
"""
"""Runs commands up to the first that fails, and stores the position that they reach."""

TOUCH: Final = """#!lua flags=allow-oom
local owner, serial = unpack(redis.call('HMGET', KEYS[1], 'owner', 'serial'))
local is_behind = tonumber(serial or 0) < tonumber(ARGV[2])
if ARGV[1] ~= '' and (owner ~= ARGV[1] or is_behind) then
    return 0
end
redis.call('SET', KEYS[2], '', 'PX', 60000)
return 1
"""
"""Verifies that the session's appends still exist, and makes a write after them.

``WAIT`` and ``WAITAOF`` cover only what precedes the last write of their connection.
"""

TRIM: Final = """#!lua flags=allow-oom
local function fields(list)
    local named = {}
    for index = 1, #list, 2 do
        named[list[index]] = list[index + 1]
    end
    return named
end

local function earlier(one, other)
    local ms, sequence = one:match('(%d+)-(%d+)')
    local other_ms, other_sequence = other:match('(%d+)-(%d+)')
    if ms == other_ms then
        return tonumber(sequence) < tonumber(other_sequence) and one or other
    end
    return tonumber(ms) < tonumber(other_ms) and one or other
end

local function first_to_keep(stream, first)
    for _, list in ipairs(redis.call('XINFO', 'GROUPS', stream)) do
        local group = fields(list)
        local ms, sequence = group['last-delivered-id']:match('(%d+)-(%d+)')
        first = earlier(first, ms .. '-' .. string.format('%.0f', sequence + 1))
        if group.pending > 0 then
            first = earlier(first, redis.call('XPENDING', stream, group.name)[2])
        end
    end
    return first
end

local keep_ms, now = tonumber(ARGV[1]), redis.call('TIME')
local oldest_ms = math.max(0, now[1] * 1000 + math.floor(now[2] / 1000) - keep_ms)
local budget, deleted = tonumber(ARGV[2]), {}
for index = 2, #KEYS do
    local stream = KEYS[index]
    if redis.call('TYPE', stream).ok ~= 'stream' then
        if redis.call('SREM', KEYS[1], stream) == 1 then
            deleted[#deleted + 1] = stream
        end
    elseif keep_ms > 0 and budget > 0 then
        local first = first_to_keep(stream, string.format('%.0f-0', oldest_ms))
        -- Only the approximate form takes a limit; the exact one removes what is left.
        local count = redis.call('XTRIM', stream, 'MINID', '~', first, 'LIMIT', budget)
        budget = budget - count
        if budget > tonumber(ARGV[2]) / 2 then
            redis.call('XTRIM', stream, 'MINID', first)
        else
            budget = 0
        end
    end
end
return {budget, deleted}
"""
"""Removes old entries that no consumer group needs, and finds deleted streams."""
