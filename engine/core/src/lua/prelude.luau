-- Fills the global environment of scripts, and adapts the functions in which Luau differs from Lua 5.1 in Valkey.
--
-- `globals` already has the native libraries; `helpers` has native functions that scripts do not see (library.rs).

local globals, helpers = ...

local error, pcall, select, type, tostring = error, pcall, select, type, tostring
local tonumber, rawget, rawlen, unpack, pack, concat = tonumber, rawget, rawlen, unpack, table.pack, table.concat
local find, format, gmatch, gsub, match = string.find, string.format, string.gmatch, string.gsub, string.match
local sign, floor, log, random, frame_info = math.sign, math.floor, math.log, math.random, debug.info

-- Copies the named fields of a table.
local function only(library, names, into)
    for name in gmatch(names, "%S+") do
        into[name] = library[name]
    end
    return into
end

-- Returns the results of a protected call, or raises its error at the position in the script, not in this file.
local function checked(ok, ...)
    if ok then
        return ...
    end
    error((...), 3)
end

-- Lua 5.1 converts numbers with 14 significant digits; Luau uses as many as are needed. Both agree on short integers.
local function needs_rounding(value)
    return type(value) == "number" and not (value % 1 == 0 and value > -1e14 and value < 1e14)
end

-- The base library

only(_G, "assert error gcinfo getmetatable ipairs next pairs rawequal rawget rawset select setmetatable", globals)
only(_G, "tonumber type xpcall", globals)
globals._G, globals._VERSION = globals, "Lua 5.1"

local json_null = globals.cjson.null
function globals.tostring(...)
    if needs_rounding((...)) then
        return format("%.14g", (...))
    elseif rawequal((...), json_null) then
        return "userdata: (nil)"
    end
    return checked(pcall(tostring, ...))
end

-- `redis.call` raises a table, which Valkey's `pcall` turns into its message.
local function with_message(ok, ...)
    if not ok and type((...)) == "table" and type(rawget((...), "err")) == "string" then
        return false, rawget((...), "err")
    end
    return ok, ...
end

function globals.pcall(...)
    return with_message(pcall(...))
end

-- Libraries find the batch size for their commands by raising the count until this fails.
local result_count_max = helpers.result_count_max
function globals.unpack(...)
    local list, first, last = ...
    if type(list) == "table" then
        local count = (tonumber(last) or rawlen(list)) - (tonumber(first) or 1) + 1
        if count + select("#", ...) > result_count_max then
            error("too many results to unpack", 2)
        end
    end
    return checked(pcall(unpack, ...))
end

function globals.load(reader, name)
    local parts = {}
    repeat
        local part = reader()
        parts[#parts + 1] = part
    until part == nil or part == ""
    return globals.loadstring(concat(parts), name or "=(load)")
end

-- string

local strings = only(string, "char len lower reverse upper", {})

local rep, reserve = string.rep, helpers.reserve
function strings.rep(...)
    local text, count = ...
    if type(text) == "string" or type(text) == "number" then
        reserve(#tostring(text) * (tonumber(count) or 0))
    end
    return checked(pcall(rep, ...))
end

-- Luau converts positions to 32 bits, where Lua 5.1 uses 64.
local function clamped(position)
    local number = tonumber(position)
    return if number and (number > 2 ^ 30 or number < -2 ^ 30) then sign(number) * 2 ^ 30 else position
end

local byte, sub = string.byte, string.sub
function strings.byte(text, first, last)
    return checked(pcall(byte, text, clamped(first), clamped(last)))
end

function strings.sub(text, first, last)
    return checked(pcall(sub, text, clamped(first), clamped(last)))
end

-- The matcher cannot be interrupted while it repeats a set such as `[a-z]*`, which takes the length of the set for each
-- character of the text.
local SET_STEPS_MAX = 2 ^ 27
local function check_cost(text, pattern)
    if type(text) == "string" and type(pattern) == "string" and #text * #pattern > SET_STEPS_MAX then
        if find(pattern, "[", 1, true) then
            error("the pattern is too long for a string of this length", 3)
        end
    end
end

function strings.match(text, pattern, first)
    check_cost(text, pattern)
    return checked(pcall(match, text, pattern, clamped(first)))
end

function strings.gmatch(text, pattern)
    check_cost(text, pattern)
    return checked(pcall(gmatch, text, pattern))
end
strings.gfind = strings.gmatch

local find_plain = helpers.find
function strings.find(text, pattern, first, is_plain)
    if is_plain or type(pattern) ~= "string" or not find(pattern, "[%^%$%*%+%?%.%(%[%%%-]") then
        return checked(pcall(find_plain, text, pattern, first))
    end
    check_cost(text, pattern)
    -- Lua 5.1 starts at the end of the text if `first` is beyond it.
    if type(first) == "number" and type(text) == "string" and first > #text then
        first = #text + 1
    end
    return checked(pcall(find, text, pattern, clamped(first)))
end

-- In a replacement of Lua 5.1, `%` before any other character than a digit stands for that character.
local function replacement_escape(character)
    if character == "" then
        return "\0"
    end
    return if find(character, "[%d%%]") then nil else character
end

function strings.gsub(text, pattern, replacement, count)
    check_cost(text, pattern)
    if type(replacement) == "function" then
        -- The errors of the function already have their position.
        return gsub(text, pattern, replacement, count)
    elseif type(replacement) == "string" then
        replacement = gsub(replacement, "%%(.?)", replacement_escape)
    end
    return checked(pcall(gsub, text, pattern, replacement, count))
end

function strings.format(layout, ...)
    if type(layout) ~= "string" or not find(layout, "%%[-%d.]*s") then
        return checked(pcall(format, layout, ...))
    end
    local arguments, at = pack(...), 0
    for conversion in gmatch(layout, "%%[-+ #%d.]*(.)") do
        at += if conversion == "%" then 0 else 1
        if conversion == "s" and needs_rounding(arguments[at]) then
            arguments[at] = format("%.14g", arguments[at])
        end
    end
    return checked(pcall(format, layout, unpack(arguments, 1, arguments.n)))
end

-- The methods of strings are looked up in the original table.
table.clear(string)
for name, method in strings do
    string[name] = method
end
globals.string = string

-- table, math, coroutine, os

globals.table = only(table, "getn insert maxn remove", {})

-- The time limit is checked in Lua code only, so a native loop must call a Lua function in each iteration.
for name, native in only(table, "foreach foreachi sort", {}) do
    globals.table[name] = function(list, callback)
        if type(list) == "table" and type(callback) == "function" then
            return native(list, function(first, second) return callback(first, second) end)
        elseif type(list) == "table" and callback == nil and name == "sort" then
            return native(list, function(first, second) return first < second end)
        end
        return checked(pcall(native, list, callback))
    end
end

function globals.table.concat(list, separator, first, last)
    if type(list) == "table" then
        local original = list
        last = last or rawlen(list)
        for index = tonumber(first) or 1, tonumber(last) or 0 do
            local value = rawget(original, index)
            if value == nil then
                break
            elseif type(value) == "number" and needs_rounding(value) then
                if rawequal(list, original) then
                    list = {}
                    for key, element in next, original do
                        list[key] = element
                    end
                end
                list[index] = format("%.14g", value)
            end
        end
    end
    return checked(pcall(concat, list, separator, first, last))
end

globals.math = only(math, "abs acos asin atan atan2 ceil cos cosh deg exp floor fmod frexp huge ldexp log10", {})
only(math, "max min modf pi pow rad sin sinh sqrt tan tanh", globals.math)
globals.math.mod, globals.math.randomseed = math.fmod, helpers.randomseed

-- Lua 5.1 ignores a second argument.
function globals.math.log(number)
    return checked(pcall(log, number))
end

-- A seed applies to the script that sets it. Other scripts draw from the generator of the interpreter.
local seeded_random = helpers.seeded_random
function globals.math.random(...)
    local unseeded = checked(pcall(random, ...))
    local fraction, count = seeded_random(), select("#", ...)
    if not fraction or count == 0 then
        return fraction or unseeded
    end
    local low, high = (math.modf(if count == 1 then 1 else (...))), (math.modf((select(count, ...))))
    return floor(fraction * (high - low + 1)) + low
end

globals.coroutine = only(coroutine, "create resume running status wrap yield", {})
globals.os = { clock = helpers.clock }

-- redis

local redis = globals.redis
globals.server = redis

-- The functions of this table raise errors in the form of error replies.
local function as_reply(ok, ...)
    if ok then
        return ...
    end
    error({ err = "ERR " .. tostring((...)) })
end

for name, native in only(redis, "acl_check_cmd log set_repl setresp sha1hex", {}) do
    redis[name] = function(...)
        return as_reply(pcall(native, ...))
    end
end

local function is_one_string(...)
    return select("#", ...) == 1 and type((...)) == "string"
end

function redis.status_reply(...)
    return if is_one_string(...) then { ok = (...) } else { err = "ERR wrong number or type of arguments" }
end

-- The first word of a message is its error code. A single word gets the code ERR.
function redis.error_reply(...)
    if not is_one_string(...) then
        return { err = "ERR wrong number or type of arguments" }
    end
    local text = match((...), "^%-?(.*)")
    local code, message = match(text, "^([^ ]*) (.*)")
    message = match(message or text, "^[\r\n]*(.*[^\r\n])") or ""
    return { err = (code or "ERR") .. " " .. message }
end

-- Scripts are always replicated by their effects, and there is no debugger.
function redis.replicate_commands()
    return true
end

function redis.breakpoint()
    return false
end

function redis.debug() end

-- Luau does not say which function was nil, so `os`, which lacks most of its functions, remembers the last such name.

local NAME_BYTES_MAX = 64
local run_count, missing_name, missing_line, missing_run = helpers.run_count, nil, nil, nil

setmetatable(globals.os, table.freeze({
    __index = function(_, name)
        if type(name) == "string" and #name <= NAME_BYTES_MAX then
            missing_name, missing_line, missing_run = name, frame_info(2, "l"), run_count()
        end
    end,
}))

-- Returns an error that a script has raised at `line`, in the words of Lua 5.1.
local function with_missing_name(failure, line)
    local is_related = type(failure) == "string" and missing_line == line and missing_run == run_count()
    local position = is_related and match(failure, "^([%w_]+:%d+: )attempt to call a nil value$")
    return if position then `{position}attempt to call field '{missing_name}' (a nil value)` else failure
end

-- Protection of the shared tables

for _, library in globals do
    if type(library) == "table" and library ~= globals and not table.isfrozen(library) then
        table.freeze(library)
    end
end

setmetatable(globals, table.freeze({
    __index = function(_, name)
        error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
    end,
}))

-- Function libraries (functions.rs)

-- A library sees only `top_level_globals` while its top-level code runs, and `function_globals` afterwards.
local lookup, on_register = {}, nil
local libraries = { globals = table.freeze(setmetatable({}, lookup)) }
local function_globals = table.freeze(table.clone(globals))

local function restricted(names)
    return table.freeze(setmetatable(names, getmetatable(globals)))
end

local registration = only(redis, "LOG_DEBUG LOG_VERBOSE LOG_NOTICE LOG_WARNING log", {})
only(redis, "REDIS_VERSION REDIS_VERSION_NUM SERVER_NAME", registration)
function registration.register_function(...)
    if not on_register then
        error("server.register_function can only be called on FUNCTION LOAD command", 0)
    end
    on_register(...)
end
local top_level_globals = restricted({ redis = restricted(registration), server = registration })

local function run_top_level(chunk, register)
    lookup.__index, on_register = top_level_globals, register
    chunk()
    lookup.__index, on_register = function_globals, nil
end

-- Returns a script that calls the function `name` of a library, which is known to register it.
function libraries.bind(chunk, name)
    return function()
        local callback
        run_top_level(chunk, function(first, second)
            if type(first) == "table" then
                first, second = first.function_name, first.callback
            end
            callback = if first == name then second else callback
        end)
        return callback(globals.KEYS, globals.ARGV)
    end
end

local function expect(condition, message)
    return condition or error(message, 0)
end

local FIELD_TYPES = { function_name = "string", callback = "function", description = "string", flags = "table" }

-- Checks the arguments of `register_function`, and returns them as a table.
local function named_arguments(...)
    local count, first, second = select("#", ...), ...
    expect(count == 1 or count == 2, "wrong number of arguments to server.register_function")
    if count == 2 then
        expect(type(first) == "string", "first argument to server.register_function must be a string")
        expect(type(second) == "function", "second argument to server.register_function must be a function")
        return { function_name = first }
    end
    expect(type(first) == "table", "calling server.register_function with a single argument is only applicable to "
        .. "Lua table (representing named arguments).")
    for field, value in next, first do
        local wanted = expect(FIELD_TYPES[field], "unknown argument given to server.register_function")
        expect(field ~= "flags" or type(value) == wanted,
            "flags argument to server.register_function must be a table representing function flags")
        expect(type(value) == wanted, field .. " argument given to server.register_function must be a " .. wanted)
    end
    expect(first.function_name, "server.register_function must get a function name argument")
    expect(first.callback, "server.register_function must get a callback argument")
    return first
end

-- Returns the list of the functions that a library registers, or an error message.
function libraries.describe(chunk, flag_names)
    local list = {}
    local ok, failure = pcall(run_top_level, chunk, function(...)
        local named, is_set, flags = named_arguments(...), {}, 0
        for _, flag in ipairs(named.flags or {}) do
            local position = expect(table.find(flag_names, flag), "unknown flag given")
            flags += if is_set[flag] then 0 else 2 ^ (position - 1)
            is_set[flag] = true
        end
        list[#list + 1] = { name = named.function_name, description = named.description, flags = flags }
    end)
    return if ok then list else tostring(select(2, with_message(false, failure)))
end

-- The error handler of scripts (runner.rs)

local error_line = table.create(1)

local function find_error_line(failure)
    for level = 2, 10 do
        local source, line = frame_info(level, "sl")
        if source == "user_script" or source == "user_function" then
            error_line[1] = line
            return with_missing_name(failure, line)
        end
    end
    return failure
end

return find_error_line, error_line, libraries
