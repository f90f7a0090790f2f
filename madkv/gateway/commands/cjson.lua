-- The `cjson` library, with the results and the error texts of Redis's. It is written in Lua, so that the limits of
-- time and memory apply to it.
-- sandbox.lua runs this once, with its metatable for read-only values, and a function that finds the line of a call.
local SEALED, line_of_call = ...
local getinfo = debug.getinfo

local NULL = newproxy(true)
getmetatable(NULL).__tostring = function() return "userdata: (nil)" end
getmetatable(NULL).__metatable = SEALED

local function fail(format, ...) error({message = format:format(...)}) end -- `exported` catches it

local ESCAPED = {['"'] = '"', ["\\"] = "\\", ["/"] = "/", b = "\b", f = "\f", n = "\n", r = "\r", t = "\t"}
local ESCAPES = {["\127"] = "\\u007f"}
for byte = 0, 31 do ESCAPES[string.char(byte)] = ("\\u%04x"):format(byte) end
for letter, character in pairs(ESCAPED) do ESCAPES[character] = "\\" .. letter end

local function encode_string(text) return '"' .. text:gsub('[%z\1-\31"\\/\127]', ESCAPES) .. '"' end

local function encode_number(settings, number)
    if number ~= number or math.abs(number) == math.huge then
        local invalid = settings.encode_invalid_numbers[1]
        if not invalid then fail("Cannot serialise number: must not be NaN or Inf") end
        if invalid == "null" then return "null" end
        if number ~= number then return "nan" end
    end
    return ("%." .. settings.encode_number_precision[1] .. "g"):format(number)
end

-- Return the length of a table that becomes an array, or 0 for one that becomes an object.
local function array_length(settings, list)
    local length, count = 0, 0
    for key in next, list do
        if type(key) ~= "number" or key < 1 or key ~= math.floor(key) then return 0 end
        length, count = math.max(length, key), count + 1
    end
    local converts, ratio, safe_length = unpack(settings.encode_sparse_array)
    if ratio == 0 or length <= count * ratio or length <= safe_length then return length end
    return converts and 0 or fail("Cannot serialise table: excessively sparse array")
end

local function encode(settings, value, depth)
    local kind = type(value)
    if kind == "string" then return encode_string(value) end
    if kind == "number" then return encode_number(settings, value) end
    if kind == "boolean" then return tostring(value) end
    if value == nil or value == NULL then return "null" end
    if kind ~= "table" then fail("Cannot serialise %s: type not supported", kind) end
    if depth > settings.encode_max_depth[1] then fail("Cannot serialise, excessive nesting (%d)", depth) end
    local parts, length = {}, array_length(settings, value)
    for at = 1, length do parts[at] = encode(settings, rawget(value, at), depth + 1) end
    if length > 0 then return "[" .. table.concat(parts, ",") .. "]" end
    for key, each in next, value do
        if type(key) == "number" then
            key = encode_number(settings, key)
        elseif type(key) ~= "string" then
            fail("Cannot serialise %s: table key must be a number or string", type(key))
        end
        parts[#parts + 1] = encode_string(key) .. ":" .. encode(settings, each, depth + 1)
    end
    return "{" .. table.concat(parts, ",") .. "}"
end

local function utf8(code)
    local tail, first_max = "", 127
    while code > first_max do
        tail, code, first_max = string.char(128 + code % 64) .. tail, math.floor(code / 64), 2 ^ (5 - #tail) - 1
    end
    return string.char(tail == "" and code or 256 - 2 * (first_max + 1) + code) .. tail
end

-- Return the character of the escape \uXXXX, or of a surrogate pair, and the position after it; or nil.
local function read_unicode(text, at)
    local code = tonumber(text:match("^\\u(%x%x%x%x)", at) or "", 16)
    if not code or code < 0xD800 or code > 0xDFFF then return code and utf8(code), at + 6 end
    local low = tonumber(text:match("^\\u([dD][c-fC-F]%x%x)", at + 6) or "", 16)
    return low and code < 0xDC00 and utf8(0x10000 + (code - 0xD800) * 1024 + low - 0xDC00) or nil, at + 12
end

-- The functions that read a token return its kind, its position, the position after it, and its value. For an invalid
-- token, they return what is wrong and where.

local function read_string(text, start)
    local plain, after = text:match('^"([^%z"\\]*)"()', start)
    if plain then return "T_STRING", start, after, plain end
    local parts, at = {}, start + 1
    while true do
        local part, stop_at, special, letter = text:match('^([^%z"\\]*)()(.?)(.?)', at)
        parts[#parts + 1] = part
        if special == '"' then return "T_STRING", start, stop_at + 1, table.concat(parts) end
        if special ~= "\\" then return "unexpected end of string", stop_at end
        if letter == "u" then part, at = read_unicode(text, stop_at) else part, at = ESCAPED[letter], stop_at + 2 end
        if not part then return letter == "u" and "invalid unicode escape code" or "invalid escape code", stop_at end
        parts[#parts + 1] = part
    end
end

-- What C's `strtod` accepts: the pattern of each form, and that of the optional part that may follow it.
local NUMBERS = {
    {"^[-+]?0[xX]%x+%.?%x*", "^[pP][-+]?%d+"}, {"^[-+]?0[xX]%.%x+", "^[pP][-+]?%d+"},
    {"^[-+]?%d+%.?%d*", "^[eE][-+]?%d+"}, {"^[-+]?%.%d+", "^[eE][-+]?%d+"},
    {"^[-+]?[iI][nN][fF]", "^[iI][nN][iI][tT][yY]"}, {"^[-+]?[nN][aA][nN]", "^%([%w_]*%)"},
}

local function is_beyond_json(text, at)
    local start = text:sub(at, at + 3):lower():gsub("^%-", "")
    return text:find("^%+", at) or start:find("^0[x%d]") or start:find("^inf") or start:find("^nan")
end

local function read_number(settings, text, at)
    if text:find("^[-%d]", at) then
        if not settings.decode_invalid_numbers[1] and is_beyond_json(text, at) then return "invalid number", at end
    elseif not (settings.decode_invalid_numbers[1] and is_beyond_json(text, at)) then
        return "invalid token", at
    end
    for _, form in ipairs(NUMBERS) do
        local number = text:match(form[1], at)
        if number then
            number = number .. (text:match(form[2], at + #number) or "")
            return "T_NUMBER", at, at + #number, tonumber(number)
        end
    end
    return "invalid number", at
end

local PUNCTUATION = {
    ["{"] = "T_OBJ_BEGIN", ["}"] = "T_OBJ_END", ["["] = "T_ARR_BEGIN", ["]"] = "T_ARR_END", [":"] = "T_COLON",
    [","] = "T_COMMA", [""] = "T_END", ["\0"] = "T_END",
}
local LITERALS = {t = {"true", "T_BOOLEAN", true}, f = {"false", "T_BOOLEAN", false}, n = {"null", "T_NULL", NULL}}

local function read_token(settings, text, from)
    local at, first = text:match("^[ \t\r\n]*()(.?)", from)
    if PUNCTUATION[first] then return PUNCTUATION[first], at, at + 1 end
    if first == '"' then return read_string(text, at) end
    local literal = LITERALS[first]
    if literal and text:sub(at, at + #literal[1] - 1) == literal[1] then
        return literal[2], at, at + #literal[1], literal[3]
    end
    return read_number(settings, text, at)
end

local function decode(settings, text)
    if #text > 1 and text:sub(1, 2):find("%z") then fail("JSON parser does not support UTF-16 or UTF-32") end
    local kind, at, after, value = read_token(settings, text, 1)

    local function expect(holds, what)
        if not holds then fail("Expected %s but found %s at character %d", what, kind, at) end
    end

    local function take(holds, what)
        expect(holds, what)
        local taken = value
        kind, at, after, value = read_token(settings, text, after)
        return taken
    end

    local function take_value(depth)
        local is_object = kind == "T_OBJ_BEGIN"
        if not is_object and kind ~= "T_ARR_BEGIN" then return take(value ~= nil, "value") end
        if depth > settings.decode_max_depth[1] then
            fail("Found too many nested data structures (%d) at character %d", depth, at)
        end
        take(true)
        local result, count, closing = {}, 0, is_object and "T_OBJ_END" or "T_ARR_END"
        while kind ~= closing do
            if count > 0 then take(kind == "T_COMMA", is_object and "comma or object end" or "comma or array end") end
            count = count + 1
            local key = is_object and take(kind == "T_STRING", "object key string") or count
            if is_object then take(kind == "T_COLON", "colon") end
            result[key] = take_value(depth + 1)
        end
        take(true)
        return result
    end

    local result = take_value(1)
    expect(kind == "T_END", "the end")
    return result
end

local function bad_argument(position, name, why) fail("bad argument #%d to '%s' (%s)", position, name, why) end

-- The arguments of each function that changes a setting: the default, and the bounds if it is a number.
local COUNT_MAX = 2 ^ 31 - 1
local SETTINGS = {
    encode_sparse_array = {{false}, {2, 0, COUNT_MAX}, {10, 0, COUNT_MAX}},
    encode_max_depth = {{1000, 1, COUNT_MAX}}, decode_max_depth = {{1000, 1, COUNT_MAX}},
    encode_number_precision = {{14, 1, 14}}, encode_keep_buffer = {{true}},
    encode_invalid_numbers = {{false, null = true}}, decode_invalid_numbers = {{true}},
}

local function parse_setting(name, position, given)
    local rule = SETTINGS[name][position]
    local _, low, high = unpack(rule)
    if low then
        local number = tonumber(given) or bad_argument(position, name, "number expected, got " .. type(given))
        number = math.modf(number)
        if number >= low and number <= high then return number end
        bad_argument(1, name, ("expected integer between %d and %d"):format(low, high))
    end
    if type(given) == "boolean" or (given == "null" and rule.null) then return given end
    if given == "on" or given == "off" then return given == "on" end
    local is_text = type(given) == "string" or type(given) == "number"
    if is_text then bad_argument(position, name, "invalid option '" .. given .. "'") end
    bad_argument(position, name, "string expected, got " .. type(given))
end

-- Wrap a function, so that its failures begin with the position of the script's call.
local function exported(work)
    return function(...)
        local results = {pcall(work, ...)}
        if results[1] then return unpack(results, 2) end
        if type(results[2]) ~= "table" then error(results[2], 0) end
        if getinfo(2, "S").what ~= "tail" then error(results[2].message, 2) end
        error(("user_script:%d: %s"):format(line_of_call(), results[2].message), 0)
    end
end

local function new_cjson()
    local cjson, settings = {_NAME = "cjson", _VERSION = "2.1.0", null = NULL, new = new_cjson}, {}
    for name, rules in pairs(SETTINGS) do
        settings[name] = {}
        for position, rule in ipairs(rules) do settings[name][position] = rule[1] end
        cjson[name] = exported(function(...)
            if select("#", ...) > #rules then bad_argument(#rules + 1, name, "found too many arguments") end
            for position = 1, #rules do
                local given = select(position, ...)
                if given ~= nil then settings[name][position] = parse_setting(name, position, given) end
            end
            return unpack(settings[name])
        end)
    end
    cjson.encode = exported(function(...)
        if select("#", ...) ~= 1 then bad_argument(1, "encode", "expected 1 argument") end
        return encode(settings, ..., 1)
    end)
    cjson.decode = exported(function(...)
        if select("#", ...) ~= 1 then bad_argument(1, "decode", "expected 1 argument") end
        local kind = type(...)
        if kind ~= "string" and kind ~= "number" then bad_argument(1, "decode", "string expected, got " .. kind) end
        return decode(settings, tostring(...))
    end)
    return cjson
end

return new_cjson
