-- The environment of scripts, and the functions that compile and run them. lua.py loads this once.
-- Python's functions stay in local variables, so that no script can reach a Python object.
local load_cjson, seconds_max, run_command, sha1hex, log, next_random, seed_random, note_undefined, line_of_cjson_call =
    ...

local READ_ONLY, OUT_OF_MEMORY = "Attempt to modify a readonly table", "not enough memory"
local CHUNK = "@user_script"
local clock, sethook, getinfo = os.clock, debug.sethook, debug.getinfo

-- Limits

local deadline, stop_reason

local function stop(reason)
    stop_reason = stop_reason or reason
    sethook(stop, "", 1) -- fail at every instruction from now on, so that no pcall can keep the script alive
    error(stop_reason, 0)
end

local function check_clock()
    if clock() > deadline then stop("time") end
end

-- Read-only tables. Each run gets new, empty proxies, because functions such as table.insert ignore metatables.

local function refuse_write() error(READ_ONLY, 2) end

local SEALED = newproxy(true) -- what getmetatable returns for a proxy or a string
getmetatable(SEALED).__newindex = refuse_write
getmetatable(SEALED).__metatable = false
getmetatable("").__metatable = SEALED

local function read_only(contents)
    return {__index = contents, __newindex = refuse_write, __metatable = SEALED}
end

local function unless_sealed(modify)
    return function(target, ...)
        if getmetatable(target) == SEALED then error(READ_ONLY, 0) end
        return modify(target, ...)
    end
end

-- The `redis` library

local redis = {LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3}
local BAD_ARGUMENTS = "ERR wrong number or type of arguments"

local function checked(reply)
    if reply == nil then stop("command") end
    return reply
end

function redis.pcall(...) return checked(run_command(...)) end

function redis.call(...)
    local reply = checked(run_command(...))
    if type(reply) == "table" and reply.err then error(reply) end
    return reply
end

function redis.error_reply(...)
    if select("#", ...) ~= 1 or type(...) ~= "string" then return {err = BAD_ARGUMENTS} end
    local text = (...):gsub("^%-", "")
    local code, message = text:match("^([^ ]*) (.*)$")
    return {err = (code or "ERR") .. " " .. (message or text):match("^[\r\n]*(.-)[\r\n]*$")}
end

function redis.status_reply(...)
    if select("#", ...) ~= 1 or type(...) ~= "string" then return {err = BAD_ARGUMENTS} end
    return {ok = ...}
end

local function as_string(value)
    return (type(value) == "string" or type(value) == "number") and tostring(value) or ""
end

function redis.sha1hex(...)
    if select("#", ...) ~= 1 then error({err = "ERR wrong number of arguments"}) end
    check_clock()
    return checked(sha1hex(as_string(...)))
end

function redis.log(level, ...)
    if select("#", ...) == 0 then error({err = "ERR redis.log() requires two arguments or more."}) end
    level = tonumber(level)
    if not level then error({err = "ERR First argument must be a number (log level)."}) end
    if not (level >= 0 and level < 4) then error({err = "ERR Invalid debug level."}) end
    local words = {...}
    for at = 1, select("#", ...) do words[at] = as_string(words[at]) end
    checked(log(math.floor(level), table.concat(words, " ")))
end

function redis.replicate_commands() return true end

-- Scripts test whether a field exists, so one that the gateway lacks must be nil. Using it is an error about a nil.
setmetatable(redis, {__index = function(_, name) checked(note_undefined("redis." .. as_string(name), "nil")) end})

-- Random numbers come from the view, so that a script which runs again after a fetch draws the same ones.

local function whole(name, position, value)
    local number = tonumber(value)
    if not number then
        error(("bad argument #%d to '%s' (number expected, got %s)"):format(position, name, type(value)), 3)
    end
    return (math.modf(number))
end

function math.random(...)
    local count, fraction = select("#", ...), checked(next_random()) % 2147483647 / 2147483647
    if count == 0 then return fraction end
    if count > 2 then error("wrong number of arguments", 2) end
    local low, high = count == 2 and whole("random", 1, (...)) or 1, whole("random", count, (select(count, ...)))
    if low > high then error(("bad argument #%d to 'random' (interval is empty)"):format(count), 2) end
    return math.floor(fraction * (high - low + 1)) + low
end

function math.randomseed(seed) checked(seed_random(whole("randomseed", 1, seed) % 2 ^ 32)) end

local new_cjson = load_cjson(SEALED, function() return checked(line_of_cjson_call()) end)

-- Global names

string.dump = nil

local function after_pcall(has_succeeded, ...)
    if has_succeeded then return true, ... end
    local why = ...
    if why == OUT_OF_MEMORY then stop("memory") end
    return false, type(why) == "table" and type(rawget(why, "err")) == "string" and why.err or why
end

-- Lua 5.1 computes the number of results in an integer that can overflow, and may then crash.
local function checked_unpack(list, first, last)
    if (tonumber(last) or 0) - (tonumber(first) or 1) > 2 ^ 30 then error("too many results to unpack", 2) end
    return unpack(list, first, last)
end

local globals = {
    _VERSION = _VERSION, assert = assert, error = error, getmetatable = getmetatable, ipairs = ipairs, next = next,
    pairs = pairs, rawequal = rawequal, rawget = rawget, select = select, tonumber = tonumber, tostring = tostring,
    type = type, unpack = checked_unpack, rawset = unless_sealed(rawset), setmetatable = unless_sealed(setmetatable),
    pcall = function(...) return after_pcall(pcall(...)) end,
}
setmetatable(globals, {__index = function(_, name)
    if name == "cjson" then -- each run gets its own, so that its settings do not reach other scripts
        globals.cjson = setmetatable({}, read_only(new_cjson()))
        return globals.cjson
    end
    local why = "Script attempted to access nonexistent global variable '" .. tostring(name) .. "'"
    checked(note_undefined(as_string(name), why))
    error(why, 2)
end})
local GLOBALS = read_only(globals)
local LIBRARIES = {
    redis = read_only(redis), math = read_only(math), string = read_only(string), table = read_only(table),
}

-- Compiling and running

local function compile(source)
    if source:byte(1) == 27 then return nil, "user_script:1: unexpected symbol near 'char(27)'" end -- bytecode
    local script, why = loadstring(source, CHUNK)
    return script, why
end

-- Return the line at which a script failed, or 0 if `return redis.call(...)` has removed it from the stack.
local function failed_line(thread)
    for level = 0, 10 do
        local frame = getinfo(thread, level, "Sl")
        if not frame or frame.what == "tail" then break end
        if frame.source == CHUNK then return frame.currentline end
    end
    return 0
end

-- Return why the script was stopped, if it was; the line of its error, if it failed; and its result or error.
local function run(script, keys, arguments)
    for name, library in pairs(LIBRARIES) do globals[name] = setmetatable({}, library) end
    globals._G, globals.KEYS, globals.ARGV, globals.cjson = setmetatable({}, GLOBALS), keys, arguments, nil
    deadline, stop_reason = clock() + seconds_max, nil
    local thread = coroutine.create(setfenv(script, globals._G))
    sethook(thread, check_clock, "", 200)
    local has_succeeded, result = coroutine.resume(thread)
    sethook(thread)
    if has_succeeded or stop_reason then return stop_reason, nil, result end
    if result == OUT_OF_MEMORY then return "memory", nil, nil end
    local why = type(result) == "table" and rawget(result, "err") or nil
    if type(why) ~= "string" then why = "ERR " .. (type(result) == "table" and "unknown error" or tostring(result)) end
    return nil, failed_line(thread), why
end

return compile, run
