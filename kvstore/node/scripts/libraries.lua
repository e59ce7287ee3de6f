-- The libraries that Redis adds to Lua for scripts: cjson, cmsgpack, bit and struct.
--
-- The functions that job queues use constantly are in Lua, under the same time and memory limits as any script.
-- The rest is in kvstore/node/scripts/lua_bits.py. The standard functions that Redis changes are here too.
--
-- Replies and errors match Redis 7, with one difference: options that a script sets, such as the
-- precision of numbers, are reset when it ends.
--
-- The chunk receives three sandbox functions, the protected tables, and the functions of ``lua_bits``. It
-- returns the libraries, a function that resets their options, and the replaced standard functions.

local getinfo, note_limit, only_line, shown, shown_metatable, pack_float, unpack_float, bit_of, struct_pack, struct_unpack, struct_size = ...
local raise, next, select, tonumber, tostring, type = error, next, select, tonumber, tostring, type
local byte, char, find, format, gsub, lower, sub = string.byte, string.char, string.find, string.format, string.gsub, string.lower, string.sub
local concat, floor, ldexp, match, pairs, rawget, unpack = table.concat, math.floor, math.ldexp, string.match, pairs, rawget, unpack

-- Raise an error that names the line from which the library was called, as C functions do.
local function fail(message)
  local level, is_tail = 2, false
  local frame = getinfo(level, "Sl")
  while frame and (frame.what == "tail" or frame.source == "=libraries") do
    level, is_tail = level + 1, frame.what == "tail"
    frame = getinfo(level, "Sl")
  end
  if is_tail then -- a tail call has replaced the caller's frame
    local line, source = only_line()
    message = line and source .. ":" .. line .. ": " .. message or message
  elseif frame and frame.currentline > 0 then
    message = frame.short_src .. ":" .. frame.currentline .. ": " .. message
  end
  raise(message, 0)
end

local function bad_argument(at, name, reason)
  fail(format("bad argument #%d to '%s' (%s)", at, name, reason))
end

local function bad_type(wanted, at, name, ...)
  local found = select("#", ...) < at and "no value" or type((select(at, ...)))
  bad_argument(at, name, wanted .. " expected, got " .. found)
end

local function string_argument(at, name, ...)
  local value = select(at, ...)
  if type(value) == "number" then
    return tostring(value)
  elseif type(value) ~= "string" then
    bad_type("string", at, name, ...)
  end
  return value
end

local function integer_argument(at, name, default, ...)
  local value = select(at, ...)
  if value == nil and default then
    return default
  end
  local number = tonumber(value)
  if not number then
    bad_type("number", at, name, ...)
  end
  return number < 0 and -floor(-number) or floor(number)
end

-- ---- cjson ----

local null = newproxy(true)
getmetatable(null).__tostring = function() return "userdata: (nil)" end
getmetatable(null).__metatable = false

local escapes = {['"'] = '\\"', ["\\"] = "\\\\", ["/"] = "\\/", ["\127"] = "\\u007f"}
for code = 0, 31 do
  escapes[char(code)] = format("\\u%04x", code)
end
local plain = {['"'] = '"', ["\\"] = "\\", ["/"] = "/", b = "\b", t = "\t", n = "\n", f = "\f", r = "\r"}
for letter, control in next, plain do
  if find(control, "%c") then
    escapes[control] = "\\" .. letter
  end
end

local token_names = {
  ["{"] = "T_OBJ_BEGIN", ["}"] = "T_OBJ_END", ["["] = "T_ARR_BEGIN", ["]"] = "T_ARR_END",
  [":"] = "T_COLON", [","] = "T_COMMA", ['"'] = "T_STRING", [""] = "T_END", ["\0"] = "T_END",
  t = "T_BOOLEAN", f = "T_BOOLEAN", n = "T_NULL",
}
local words = {t = "^true", f = "^false", n = "^null"}

local function utf8(code)
  if code < 0x80 then
    return char(code)
  elseif code < 0x800 then
    return char(0xC0 + floor(code / 64), 0x80 + code % 64)
  elseif code < 0x10000 then
    return char(0xE0 + floor(code / 4096), 0x80 + floor(code / 64) % 64, 0x80 + code % 64)
  end
  return char(0xF0 + floor(code / 262144), 0x80 + floor(code / 4096) % 64, 0x80 + floor(code / 64) % 64, 0x80 + code % 64)
end

-- Decode an escape like \u00e9. Returns the character and the position after it.
local function unicode_escape(text, at)
  local code = tonumber(match(text, "^\\u(%x%x%x%x)", at) or "", 16)
  if not code or code >= 0xDC00 and code < 0xE000 then
    return nil
  elseif code < 0xD800 or code >= 0xE000 then
    return utf8(code), at + 6
  end
  local second = tonumber(match(text, "^\\u(%x%x%x%x)", at + 6) or "", 16)
  if not second or second < 0xDC00 or second >= 0xE000 then
    return nil
  end
  return utf8(0x10000 + (code - 0xD800) * 1024 + second - 0xDC00), at + 12
end

-- The characters up to the next quote, escape or zero. An anchored pattern is faster than a search.
local LITERAL = '^([^"\\%z]*)()'

-- Decode a string. Returns the string and the position after it.
-- On failure, returns nil, the error, and the position of the error.
local function decode_string(text, at)
  local literal, stop = match(text, LITERAL, at + 1)
  if byte(text, stop) == 34 then
    return literal, stop + 1
  end
  local parts, start = {}, nil
  while true do
    local mark = byte(text, stop)
    if mark ~= 34 and mark ~= 92 then
      return nil, "unexpected end of string", stop
    end
    parts[#parts + 1] = literal
    if mark == 34 then
      return concat(parts), stop + 1
    end
    local letter = sub(text, stop + 1, stop + 1)
    if letter == "u" then
      parts[#parts + 1], start = unicode_escape(text, stop)
      if not start then
        return nil, "invalid unicode escape code", stop
      end
    else
      parts[#parts + 1], start = plain[letter], stop + 2
      if not plain[letter] then
        return nil, "invalid escape code", stop
      end
    end
    literal, stop = match(text, LITERAL, start)
  end
end

-- Like C's strtod, this also accepts numbers that are not valid JSON.
local function decode_number(text, at)
  local digits, after = match(text, "^(%-?%d+)()[,}%]]", at)
  if digits then -- fast path: most numbers are plain integers
    return tonumber(digits), after
  end
  local _, stop = find(text, "^[+-]?%d+%.?%d*", at)
  if not stop then
    _, stop = find(text, "^[+-]?%.%d+", at)
  end
  if not stop then
    local word = lower(sub(text, at, at + 8))
    _, stop = find(word, "^[+-]?infinity")
    if not stop then
      _, stop = find(word, "^[+-]?inf")
    end
    if not stop then
      _, stop = find(word, "^[+-]?nan")
    end
    if not stop then
      return nil
    end
    stop = at + stop - 1
  elseif find(text, "^[+-]?0[xX]%.?%x", at) then
    _, stop = find(text, "^[+-]?0[xX]%x*%.?%x*", at)
    local _, last = find(text, "^[pP][+-]?%d+", stop + 1)
    stop = last or stop
  else
    local _, last = find(text, "^[eE][+-]?%d+", stop + 1)
    stop = last or stop
  end
  return tonumber(sub(text, at, stop)), stop + 1
end

local function is_no_json(text, at)
  return find(text, "^%+", at) or find(text, "^%-?0[%dxX]", at) or find(text, "^%-?[iI][nN][fF]", at) or find(text, "^%-?[nN][aA][nN]", at)
end

local function new_cjson()
  local sparse_convert, sparse_ratio, sparse_safe
  local encode_depth, decode_depth, precision, number_format
  local encode_invalid, decode_invalid, keeps_buffer

  local function reset()
    sparse_convert, sparse_ratio, sparse_safe = false, 2, 10
    encode_depth, decode_depth, precision, number_format = 1000, 1000, 14, "%.14g"
    encode_invalid, decode_invalid, keeps_buffer = false, true, true
  end
  reset()

  local function refuse(kind, reason)
    fail("Cannot serialise " .. kind .. ": " .. reason)
  end

  local function encode_number(number)
    if number - number ~= 0 then -- infinity or NaN
      if not encode_invalid then
        refuse("number", "must not be NaN or Inf")
      elseif encode_invalid == "null" then
        return "null"
      elseif number ~= number then
        return "nan"
      end
    end
    return format(number_format, number)
  end

  local function encode_string(text)
    if match(text, '^[^%c"\\/]*()') <= #text then
      text = gsub(text, '[%c"\\/]', escapes)
    end
    return '"' .. text .. '"'
  end

  -- Returns 0 if the table must be encoded as an object.
  local function array_length(items)
    local last, count = 0, 0
    for key in next, items do
      if type(key) ~= "number" or key < 1 or floor(key) ~= key then
        return 0
      end
      last, count = key > last and key or last, count + 1
    end
    if sparse_ratio > 0 and last > count * sparse_ratio and last > sparse_safe then
      if not sparse_convert then
        refuse("table", "excessively sparse array")
      end
      return 0
    end
    return last
  end

  local function encode_value(value, parts, depth)
    local kind = type(value)
    if kind == "string" then
      parts[#parts + 1] = encode_string(value)
    elseif kind == "number" then
      parts[#parts + 1] = encode_number(value)
    elseif kind == "boolean" then
      parts[#parts + 1] = value and "true" or "false"
    elseif value == nil or value == null then
      parts[#parts + 1] = "null"
    elseif kind ~= "table" then
      refuse(kind, "type not supported")
    else
      depth = depth + 1
      if depth > encode_depth then
        fail(format("Cannot serialise, excessive nesting (%d)", depth))
      end
      local length = array_length(value)
      if length > 0 then
        for i = 1, length do
          parts[#parts + 1] = i == 1 and "[" or ","
          encode_value(rawget(value, i), parts, depth)
        end
        parts[#parts + 1] = "]"
        return
      end
      local mark = "{"
      for key, item in next, value do
        if type(key) == "string" then
          parts[#parts + 1] = mark .. encode_string(key) .. ":"
        elseif type(key) == "number" then
          parts[#parts + 1] = mark .. '"' .. encode_number(key) .. '":'
        else
          refuse(type(key), "table key must be a number or string")
        end
        encode_value(item, parts, depth)
        mark = ","
      end
      parts[#parts + 1] = mark == "{" and "{}" or "}"
    end
  end

  local text -- the input being decoded

  -- Skip white space. Returns the position of the next token, and its first byte.
  local function token(at)
    local first = byte(text, at)
    if first and first <= 32 then
      at = match(text, "^[ \t\n\r]*()", at)
      first = byte(text, at)
    end
    return at, first
  end

  local function unexpected(wanted, at)
    local first = sub(text, at, at)
    local found = token_names[first]
    if first == '"' then
      local value, reason, place = decode_string(text, at)
      if not value then
        found, at = reason, place
      end
    elseif words[first] and not find(text, words[first], at) or not found then
      local is_number = decode_invalid and is_no_json(text, at) or find(first, "[%d-]")
      found = "invalid token"
      if is_number then
        found = (decode_invalid or not is_no_json(text, at)) and decode_number(text, at) and "T_NUMBER" or "invalid number"
      end
    end
    fail(format("Expected %s but found %s at character %d", wanted, found, at))
  end

  local decode_value

  local function decode_table(at, depth, first)
    if depth > decode_depth then
      fail(format("Found too many nested data structures (%d) at character %d", depth, at))
    end
    local items, count, mark = {}, 0, nil
    at, mark = token(at + 1)
    if mark == first + 2 then -- the closing bracket: in ASCII, ] is [ + 2, and } is { + 2
      return items, at + 1
    end
    while true do
      local key
      if first == 91 then
        count = count + 1
        key = count
      else
        if mark ~= 34 then
          unexpected("object key string", at)
        end
        local place = at
        key, at = decode_string(text, at)
        if not key then
          unexpected("object key string", place)
        end
        at, mark = token(at)
        if mark ~= 58 then
          unexpected("colon", at)
        end
        at, mark = token(at + 1)
      end
      items[key], at = decode_value(depth, at, mark)
      at, mark = token(at)
      if mark == first + 2 then
        return items, at + 1
      elseif mark ~= 44 then
        unexpected(first == 91 and "comma or array end" or "comma or object end", at)
      end
      at, mark = token(at + 1)
    end
  end

  function decode_value(depth, at, first)
    local value, stop
    if first == 34 then
      value, stop = decode_string(text, at)
    elseif first == 123 or first == 91 then
      return decode_table(at, depth + 1, first)
    elseif first == 116 and sub(text, at, at + 3) == "true" then
      return true, at + 4
    elseif first == 102 and sub(text, at, at + 4) == "false" then
      return false, at + 5
    elseif first == 110 and sub(text, at, at + 3) == "null" then
      return null, at + 4
    elseif first and (first == 45 or first >= 48 and first < 58 or decode_invalid and is_no_json(text, at)) then
      if decode_invalid or not is_no_json(text, at) then
        value, stop = decode_number(text, at)
      end
    end
    if value == nil then
      unexpected("value", at)
    end
    return value, stop
  end

  local cjson = {null = null, _NAME = "cjson", _VERSION = "2.1.0", new = new_cjson}

  function cjson.encode(...)
    if select("#", ...) ~= 1 then
      bad_argument(1, "encode", "expected 1 argument")
    end
    local parts = {}
    encode_value(..., parts, 0)
    return concat(parts)
  end

  function cjson.decode(...)
    if select("#", ...) ~= 1 then
      bad_argument(1, "decode", "expected 1 argument")
    end
    text = string_argument(1, "decode", ...)
    if #text > 1 and find(text, "^.?%z") then
      fail("JSON parser does not support UTF-16 or UTF-32")
    end
    local value, at = decode_value(0, token(1))
    at = token(at)
    if at <= #text and byte(text, at) ~= 0 then
      unexpected("the end", at)
    end
    return value
  end

  -- ---- Options ----

  local function integer_option(name, at, old, least, most, ...)
    if (select(at, ...)) == nil then
      return old
    end
    local number = integer_argument(at, name, nil, ...)
    if number < least or number > most then
      bad_argument(1, name, format("expected integer between %d and %d", least, most))
    end
    return number
  end

  local function switch(name, at, old, has_null, ...)
    local value = select(at, ...)
    if value == nil then
      return old
    elseif type(value) == "boolean" then
      return value
    end
    local word = string_argument(at, name, ...)
    if word == "on" or word == "off" then
      return word == "on"
    elseif word == "null" and has_null then
      return word
    end
    bad_argument(at, name, "invalid option '" .. word .. "'")
  end

  local function option(name, most, set)
    cjson[name] = function(...)
      if select("#", ...) > most then
        bad_argument(most + 1, name, "found too many arguments")
      end
      return set(name, ...)
    end
  end

  option("encode_sparse_array", 3, function(name, ...)
    sparse_convert = switch(name, 1, sparse_convert, false, ...)
    sparse_ratio = integer_option(name, 2, sparse_ratio, 0, 2147483647, ...)
    sparse_safe = integer_option(name, 3, sparse_safe, 0, 2147483647, ...)
    return sparse_convert, sparse_ratio, sparse_safe
  end)
  option("encode_max_depth", 1, function(name, ...)
    encode_depth = integer_option(name, 1, encode_depth, 1, 2147483647, ...)
    return encode_depth
  end)
  option("decode_max_depth", 1, function(name, ...)
    decode_depth = integer_option(name, 1, decode_depth, 1, 2147483647, ...)
    return decode_depth
  end)
  option("encode_number_precision", 1, function(name, ...)
    precision = integer_option(name, 1, precision, 1, 14, ...)
    number_format = "%." .. precision .. "g"
    return precision
  end)
  option("encode_keep_buffer", 1, function(name, ...)
    keeps_buffer = switch(name, 1, keeps_buffer, false, ...)
    return keeps_buffer
  end)
  option("encode_invalid_numbers", 1, function(name, ...)
    encode_invalid = switch(name, 1, encode_invalid, true, ...)
    return encode_invalid
  end)
  option("decode_invalid_numbers", 1, function(name, ...)
    decode_invalid = switch(name, 1, decode_invalid, false, ...)
    return decode_invalid
  end)
  return cjson, reset
end

-- ---- cmsgpack ----

local NESTING_MAX = 16

-- These three encode a type byte followed by a big-endian integer of 2, 4 or 8 bytes.
-- The divisions need no ``floor``, because ``char`` truncates its arguments.
local function with_two(mark, number)
  return char(mark, number / 256, number % 256)
end

local function with_four(mark, number)
  return char(mark, number / 16777216, number / 65536 % 256, number / 256 % 256, number % 256)
end

local function with_eight(mark, number)
  local low = number % 4294967296
  local high = (number - low) / 4294967296 % 4294967296
  return with_four(mark, high) .. sub(with_four(0, low), 2)
end

local function pack_integer(number)
  if number >= 0 then
    if number < 128 then return char(number)
    elseif number < 256 then return char(204, number)
    elseif number < 65536 then return with_two(205, number)
    elseif number < 4294967296 then return with_four(206, number) end
    return with_eight(207, number)
  end
  if number >= -32 then return char(256 + number)
  elseif number >= -128 then return char(208, 256 + number)
  elseif number >= -32768 then return with_two(209, number % 65536)
  elseif number >= -2147483648 then return with_four(210, number % 4294967296) end
  return with_eight(211, number)
end

-- Encode the header of a string, array or map. A length below ``limit`` is added to the type byte
-- ``short``. Otherwise the type byte is ``long`` for a two-byte length, or ``long + 1`` for four bytes.
local function head(length, short, limit, long)
  if length < limit then
    return char(short + length)
  elseif length < 65536 then
    return with_two(long, length)
  end
  return with_four(long + 1, length)
end

local function is_array(items)
  local last, count = 0, 0
  for key in next, items do
    if type(key) ~= "number" or key < 1 or key % 1 ~= 0 or key > 2147483647 then
      return false
    end
    last, count = key > last and key or last, count + 1
  end
  return last == count, count
end

-- Append a value's encoding to ``parts`` after index ``at``. Returns the last index used.
local function pack_value(value, parts, at, level)
  local kind = type(value)
  at = at + 1
  if kind == "string" then
    local length = #value
    parts[at] = length > 31 and length < 256 and char(217, length) or head(length, 160, 32, 218)
    at = at + 1
    parts[at] = value
  elseif kind == "number" then
    local is_integer = value % 1 == 0 and value >= -2 ^ 63 and value < 2 ^ 63
    parts[at] = is_integer and pack_integer(value) or pack_float(value)
  elseif kind == "boolean" then
    parts[at] = value and "\195" or "\194"
  elseif kind ~= "table" or level == NESTING_MAX then
    parts[at] = "\192"
  else
    local is_list, count = is_array(value)
    if is_list then
      parts[at] = head(count, 144, 16, 220)
      for i = 1, count do
        at = pack_value(value[i], parts, at, level + 1)
      end
      return at
    end
    count = 0
    for _ in next, value do
      count = count + 1
    end
    parts[at] = head(count, 128, 16, 222)
    for key, item in next, value do
      at = pack_value(item, parts, pack_value(key, parts, at, level + 1), level + 1)
    end
  end
  return at
end

local function need(text, last)
  if last > #text then
    fail("Missing bytes in input.")
  end
end

local function unsigned(text, at, size)
  need(text, at + size - 1)
  local a, b, c, d = byte(text, at, at + size - 1)
  if size == 1 then
    return a
  end
  return size == 2 and a * 256 + b or ((a * 256 + b) * 256 + c) * 256 + d
end

-- Redis reads both 64-bit integer types as signed.
local function signed(text, at, size)
  if size < 8 then
    local number = unsigned(text, at, size)
    return number < 256 ^ size / 2 and number or number - 256 ^ size
  end
  need(text, at + 7)
  return signed(text, at, 4) * 4294967296 + unsigned(text, at + 4, 4)
end

local function double(text, at)
  local a, b, c, d, e, f, g, h = byte(text, at, at + 7)
  local exponent = a % 128 * 16 + (b - b % 16) / 16
  if exponent == 0 or exponent == 2047 then -- zero, subnormal, infinite or NaN
    return unpack_float(sub(text, at, at + 7))
  end
  local mantissa = ((((((16 + b % 16) * 256 + c) * 256 + d) * 256 + e) * 256 + f) * 256 + g) * 256 + h
  return ldexp(a < 128 and mantissa or -mantissa, exponent - 1075)
end

local unpack_value

local function unpack_items(text, at, count, is_map)
  local items = {}
  for i = 1, count do
    local key = i
    if is_map then
      key, at = unpack_value(text, at)
    end
    local value
    value, at = unpack_value(text, at)
    if key == nil or key ~= key then
      raise(key == nil and "table index is nil" or "table index is NaN", 0)
    end
    items[key] = value
  end
  return items, at
end

local constants = {[192] = {}, [194] = {false}, [195] = {true}}
-- By type byte: the size of the length or number that follows.
local sizes = {
  [202] = 4, [203] = 8, [204] = 1, [205] = 2, [206] = 4, [207] = 8, [208] = 1, [209] = 2, [210] = 4, [211] = 8,
  [217] = 1, [218] = 2, [219] = 4, [220] = 2, [221] = 4, [222] = 2, [223] = 4,
}

function unpack_value(text, at)
  local mark = byte(text, at)
  if not mark then
    fail("Missing bytes in input.")
  elseif mark >= 160 and mark < 192 then -- a short string, as most values are
    local stop = at + mark - 160
    if stop > #text then
      fail("Missing bytes in input.")
    end
    return sub(text, at + 1, stop), stop + 1
  elseif mark < 128 then
    return mark, at + 1
  elseif mark < 144 then
    return unpack_items(text, at + 1, mark - 128, true)
  elseif mark < 160 then
    return unpack_items(text, at + 1, mark - 144, false)
  elseif mark > 223 then
    return mark - 256, at + 1
  elseif constants[mark] then
    return constants[mark][1], at + 1
  end
  local size = sizes[mark]
  if not size then
    fail("Bad data format in input.")
  end
  local after = at + 1 + size
  if mark < 204 then
    need(text, after - 1)
    return size == 8 and double(text, at + 1) or unpack_float(sub(text, at + 1, after - 1)), after
  elseif mark == 207 or mark > 207 and mark < 212 then
    return signed(text, at + 1, size), after
  end
  local number = unsigned(text, at + 1, size)
  if mark < 207 then
    return number, after
  elseif mark < 220 then
    need(text, after + number - 1)
    return sub(text, after, after + number - 1), after + number
  end
  return unpack_items(text, after, number, mark > 221)
end

local cmsgpack = {
  _NAME = "cmsgpack", _VERSION = "lua-cmsgpack 0.4.0",
  _COPYRIGHT = "Copyright (C) 2012, Salvatore Sanfilippo", _DESCRIPTION = "MessagePack C implementation for Lua",
}

function cmsgpack.pack(...)
  local count = select("#", ...)
  if count == 0 then
    bad_argument(0, "pack", "MessagePack pack needs input.")
  end
  local parts, at = {}, 0
  for i = 1, count do
    at = pack_value((select(i, ...)), parts, at, 0)
  end
  return concat(parts)
end

local function unpack_some(text, limit, offset)
  if offset < 0 or limit < 0 then
    fail(format("Invalid request to unpack with offset of %d and limit of %d.", offset, #text))
  elseif offset > #text then
    fail(format("Start offset %d greater than input length %d.", offset, #text))
  end
  local gives_offset = limit > 0 or offset > 0
  local values, count, at = {}, 0, offset + 1
  while at <= #text and (count < limit or not gives_offset) do
    count = count + 1
    if count > 7000 then
      fail("stack overflow (too many return values at once; use unpack_one or unpack_limit instead.)")
    end
    values[count], at = unpack_value(text, at)
  end
  if gives_offset then
    return at > #text and -1 or at - 1, unpack(values, 1, count)
  end
  return unpack(values, 1, count)
end

-- Prevents a tail call, which would remove the stack frame that "fail" looks for.
local function all(...)
  return ...
end

function cmsgpack.unpack(...)
  return all(unpack_some(string_argument(1, "unpack", ...), 0, 0))
end

function cmsgpack.unpack_one(...)
  local offset = integer_argument(2, "unpack_one", 0, ...)
  return all(unpack_some(string_argument(1, "unpack_one", ...), 1, offset))
end

function cmsgpack.unpack_limit(...)
  local limit = integer_argument(2, "unpack_limit", nil, ...)
  local offset = integer_argument(3, "unpack_limit", 0, ...)
  return all(unpack_some(string_argument(1, "unpack_limit", ...), limit, offset))
end

-- ---- Python's functions ----

local function checked(name, call)
  return function(...)
    local results = {call(...)}
    if results[1] == false then
      local at, reason = results[2], results[3]
      if at == 0 then
        fail(reason)
      elseif reason == "number" or reason == "string" then
        bad_type(reason, at, name, ...)
      end
      bad_argument(at, name, reason)
    end
    return unpack(results)
  end
end

local bit = {}
for _, name in next, {"tobit", "bnot", "band", "bor", "bxor", "lshift", "rshift", "arshift", "rol", "ror", "bswap", "tohex"} do
  bit[name] = checked(name, function(...) return bit_of(name, ...) end)
end

local struct = {
  pack = checked("pack", struct_pack), unpack = checked("unpack", struct_unpack), size = checked("size", struct_size),
}

-- ---- Lua's own functions, for protected tables ----

-- Wrap the standard function ``name`` so that it accepts protected (read-only) tables. These are
-- userdata, and ``shown`` maps each to its contents, on which ``act`` is called. For any other value,
-- the standard function's behavior and errors are unchanged.
local function passes_for_table(name, act)
  local own = _G[name]

  local function located(done, ...)
    if not done then
      fail((gsub(..., "'%?'", "'" .. name .. "'", 1)))
    end
    return ...
  end

  return function(...)
    local values = shown[(...)]
    if values then
      return act(values, select(2, ...))
    end
    return all(located(note_limit(pcall(own, ...))))
  end
end

local function refuse_change()
  raise("Attempt to modify a readonly table", 0)
end

local functions = {
  rawget = passes_for_table("rawget", rawget),
  rawset = passes_for_table("rawset", refuse_change),
  setmetatable = passes_for_table("setmetatable", refuse_change),
}

local pairs_of_other = passes_for_table("pairs", function(values)
  local copy = {}
  for key, value in next, values do
    copy[key] = value
  end
  return next, copy, nil
end)

function functions.pairs(...)
  if type((...)) == "table" then
    return pairs(...)
  end
  return all(pairs_of_other(...))
end

functions.getmetatable = passes_for_table("getmetatable", function(values)
  return rawget(values, "_G") and shown_metatable -- only the table of globals has a metatable
end)

function functions.type(...)
  local value = ...
  if value == nil then
    return select("#", ...) > 0 and "nil" or bad_argument(1, "type", "value expected")
  end
  return shown[value] and "table" or type(value)
end

-- Lua 5.1 counts the results in an int, and crashes if that overflows (CVE-2025-46817).
-- The arguments are passed on unchanged, because each added one would take a stack slot from the results.
function functions.unpack(...)
  local list, first, last = ...
  if type(list) ~= "table" then
    bad_type("table", 1, "unpack", ...)
  end
  local i, j = first and tonumber(first) or 1, last and tonumber(last) or #list
  if not (i > -2 ^ 31 and j < 2 ^ 31 - 1 and j - i < 8000) then
    fail("too many results to unpack")
  end
  return unpack(...)
end

-- ---- Random numbers ----

-- The generator is C's drand48, so that a seeded script gets the same numbers as in Redis.
-- ``high`` and ``low`` each hold 24 bits of its 48-bit state.
local high, low
local unseeded_high, unseeded_low -- the state before math.randomseed, restored for the next script

local function seed(number)
  local bits = number % 4294967296
  high, low = floor(bits / 256), bits % 256 * 65536 + 0x330E
end

local function draw()
  local sum = low * 0xECE66D + 11
  local next_low = sum % 16777216
  high = (high * 0xECE66D + low * 0x5DE + (sum - next_low) / 16777216) % 16777216
  low = next_low
  return (high * 128 + (low - low % 131072) / 131072) % 2147483647 / 2147483647
end

function math.randomseed(...)
  local number = integer_argument(1, "randomseed", nil, ...)
  if not unseeded_high then
    unseeded_high, unseeded_low = high, low
  end
  seed(number)
end

function math.random(...)
  local count, limit = select("#", ...), ...
  if count == 1 and type(limit) == "number" and limit >= 1 then -- as in most calls
    return floor(draw() * floor(limit)) + 1
  elseif count == 0 then
    return draw()
  elseif count > 2 then
    fail("wrong number of arguments")
  end
  local first = count == 1 and 1 or integer_argument(1, "random", nil, ...)
  local last = integer_argument(count, "random", nil, ...)
  if first > last then
    bad_argument(count, "random", "interval is empty")
  end
  return floor(draw() * (last - first + 1)) + first
end

-- Seed each process differently, because scripts build names from these numbers.
seed(os.time() + tonumber(match(tostring({}), "%x+$"), 16))

local cjson, reset_cjson = new_cjson()

local function reset()
  reset_cjson()
  if unseeded_high then
    high, low, unseeded_high = unseeded_high, unseeded_low, nil
  end
end

return {bit = bit, cjson = cjson, cmsgpack = cmsgpack, struct = struct}, reset, functions
