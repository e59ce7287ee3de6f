-- The Lua side of the sandbox: protected globals, the redis table, and conversion of replies.
local ask, ask_long, sha1hex, write_log, format_double, version, version_number,
  load_safely, load_libraries, library_functions = ...
local clock, error, getinfo, getmetatable, ipairs, next, pairs = os.clock, error, debug.getinfo, getmetatable, ipairs, next, pairs
local rawget, select, setfenv, setmetatable, tostring, type = rawget, select, setfenv, setmetatable, tostring, type
local byte, format, gsub, find, lower, sub = string.byte, string.format, string.gsub, string.find, string.lower, string.sub
local match, tonumber, unpack = string.match, tonumber, unpack
local ceil, concat, floor, xpcall = math.ceil, table.concat, math.floor, xpcall
local collectgarbage, newproxy, pcall, sethook = collectgarbage, newproxy, pcall, debug.sethook

local protocol -- the RESP version set by redis.setresp

-- ---- Limits ----

-- The limit that the running script has met, even if it caught the error: "memory" or "stack". Its
-- writes are then discarded. So every function that catches errors must pass them to ``note_limit``.
local met_limit

local function is_stack_overflow(text)
  return find(text, "^C? ?stack overflow") or find(text, ":%d+: C? ?stack overflow")
    or text == "error in error handling" -- the handler has overflowed the stack
end

-- Set ``met_limit`` if a protected call failed at the memory or stack limit. Returns its arguments,
-- which are the results of that call.
local function note_limit(done, ...)
  if not done and type((...)) == "string" then
    if (...) == "not enough memory" then
      met_limit = "memory"
    elseif is_stack_overflow((...)) then
      met_limit = "stack"
    end
  end
  return done, ...
end

local function take_met_limit()
  local limit = met_limit
  met_limit = nil
  return limit
end

-- ---- Python ----

local python = getmetatable(ask) -- shared by all Python objects
for name in pairs(python) do
  if name ~= "__call" and name ~= "__gc" then
    python[name] = nil
  end
end
python.__metatable = false

-- The Python functions catch their own exceptions. So if a call to one fails, Lua had no memory for
-- its result.
local function out_of_memory()
  met_limit = "memory"
  error({err = "ERR not enough memory"})
end

local function results(done, ...)
  if done then
    return ...
  end
  out_of_memory()
end

local function hidden(call)
  return function(...)
    return results(pcall(call, ...))
  end
end

sha1hex, write_log = hidden(sha1hex), hidden(write_log)

-- Make a function that passes a command to Python. ``on_tagged`` turns a reply that has a type tag
-- into the result. Every redis.call runs this code, so it avoids copying the arguments.
local function command_function(is_check, on_tagged)
  return function(...)
    local how, count = is_check and 0 or protocol, select("#", ...)
    local done, value, kind
    if count < 7900 then
      done, value, kind = pcall(ask, how, ...)
    else -- a Lua call is limited to 8,000 values
      done, value, kind = pcall(ask_long, how, count, {...})
    end
    if not done then
      out_of_memory()
    elseif kind then
      value = on_tagged(value, kind)
    end
    return value
  end
end

-- ---- The read-only environment ----

local function refuse_change()
  error("Attempt to modify a readonly table", 2)
end

local shown = {} -- the values behind each protected table

-- Return a read-only view of a table. The view is userdata, which the wrappers under
-- "Lua's own functions" in libraries.lua make look like a table.
local function protected(values)
  local object = newproxy(true)
  local meta, name = getmetatable(object), gsub(tostring(object), "^userdata", "table")
  meta.__index, meta.__newindex, meta.__metatable = values, refuse_change, false
  function meta.__len() return #values end
  function meta.__tostring() return name end
  shown[object] = values
  return object
end

local strict = {__index = function(_, name)
  if name == "__select" then -- for varargs.lua; as it is no field, ``pairs(_G)`` does not list it
    return select
  end
  error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
end}
local globals = setmetatable({}, strict)
local visible = {__index = globals, __newindex = refuse_change, __metatable = false}
local environment = setmetatable({}, visible)

for _, name in ipairs({
  "_VERSION", "assert", "error", "ipairs", "next", "rawequal", "select", "tonumber", "tostring",
}) do
  globals[name] = _G[name]
end

local create, resume = coroutine.create, coroutine.resume

function coroutine.resume(...)
  if type((...)) ~= "thread" then
    error("bad argument #1 to 'resume' (coroutine expected)", 2)
  end
  return note_limit(resume(...))
end

local function raise_again(done, ...)
  if not done then
    error((...), 3) -- level 3 is the wrapped function's caller; level 2 is a tail call
  end
  return ...
end

function coroutine.wrap(body)
  if type(body) ~= "function" or getinfo(body, "S").what == "C" then
    error("bad argument #1 to 'wrap' (Lua function expected)", 2)
  end
  local thread = create(body)
  return function(...)
    return raise_again(note_limit(resume(thread, ...)))
  end
end

for _, name in ipairs({"coroutine", "math", "string", "table"}) do
  globals[name] = protected(_G[name])
end
globals.os = protected({clock = clock})
globals._G = protected(globals)

local strings = getmetatable("")
strings.__index = globals.string
strings.__metatable = protected({__index = globals.string})

function globals.collectgarbage(option)
  return option == "count" and collectgarbage("count") or 0
end

function globals.gcinfo()
  return floor(collectgarbage("count"))
end

-- Return the results of pcall. If the error is a table with an "err" field, as redis.call raises it,
-- return only the text of that field.
local function outcome(done, ...)
  if done then
    return true, ...
  end
  note_limit(false, (...))
  local text = type(...) == "table" and (...).err
  if type(text) == "string" or type(text) == "number" then
    return false, text
  end
  return false, ...
end

function globals.pcall(...)
  return outcome(pcall(...))
end

function globals.xpcall(...)
  local call, handler = ...
  if select("#", ...) < 2 then
    error("bad argument #2 to 'xpcall' (value expected)", 2)
  end
  return note_limit(xpcall(call, function(mistake)
    note_limit(false, mistake) -- before the handler replaces it
    return handler(mistake)
  end))
end

-- Compile source code for the sandbox. Bytecode is refused, because Lua does not verify it, and it
-- could escape the sandbox.
local function compile(code, name)
  if type(code) == "string" and byte(code) == 27 then
    return nil, "attempt to load a binary chunk"
  end
  -- Lua 5.1 copies the name up to a zero byte, and may free the copy while it compiles (CVE-2025-49844).
  -- So cut the name there first. Lua interns strings, so the copy is then ``name``, which stays referenced.
  name = match(name, "^%Z*")
  local chunk, mistake = load_safely(code, name)
  if mistake == "not enough memory" then
    met_limit = "memory"
  end
  return chunk and setfenv(chunk, environment), mistake
end

function globals.loadstring(code, name)
  return compile(code, name or code)
end

function globals.load(next_piece, name)
  local pieces = {}
  for piece in next_piece do
    if piece == "" then break end
    pieces[#pieces + 1] = piece
  end
  return compile(concat(pieces), name or "=(load)")
end

-- ---- redis ----

-- Convert to an integer as Redis does: a non-number is 0.
local function whole(value)
  local number = tonumber(value) or 0
  return number < 0 and ceil(number) or floor(number)
end

-- Wrap a reply from Python in a table. ``kind`` is "failed" for a failed command, and otherwise names
-- the table's only field, such as "ok".
local function result_of(value, kind)
  if kind == "failed" then
    return {err = value, ignore_error_stats_update = true}
  end
  return {[kind] = value}
end

local redis = {
  LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
  REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
  REDIS_VERSION = version, REDIS_VERSION_NUM = version_number,
}
globals.redis = protected(redis)
globals.server = globals.redis -- Valkey's name for it

redis.pcall = command_function(false, result_of)

redis.call = command_function(false, function(value, kind)
  if kind == "err" or kind == "failed" then
    error(result_of(value, kind))
  end
  return {[kind] = value}
end)

local check_permission = command_function(true, function(mistake)
  error({err = mistake})
end)

function redis.acl_check_cmd(...)
  return check_permission(...) == 1
end

function redis.status_reply(...)
  if select("#", ...) ~= 1 or type(...) ~= "string" then
    return {err = "ERR wrong number or type of arguments"}
  end
  return {ok = (...)}
end

function redis.error_reply(...)
  if select("#", ...) ~= 1 or type(...) ~= "string" then
    return {err = "ERR wrong number or type of arguments"}
  end
  local text = gsub(..., "^%-", "")
  return {err = find(text, " ", 1, true) and text or "ERR " .. text}
end

function redis.sha1hex(...)
  if select("#", ...) ~= 1 then
    error({err = "ERR wrong number of arguments"})
  end
  local text = ...
  return sha1hex((type(text) == "string" or type(text) == "number") and tostring(text) or "")
end

local LOG_BYTES_MAX = 1024

-- As in Redis, the message consists of the arguments that are strings or numbers.
function redis.log(level, ...)
  if select("#", ...) < 1 then
    error({err = "ERR redis.log() requires two arguments or more."})
  elseif not tonumber(level) then
    error({err = "ERR First argument must be a number (log level)."})
  elseif not (whole(level) >= 0 and whole(level) <= 3) then -- it may be NaN
    error({err = "ERR Invalid log level."})
  end
  local arguments, parts = {...}, {}
  for i = 1, select("#", ...) do
    local kind = type(arguments[i])
    if kind == "string" or kind == "number" then
      parts[#parts + 1] = sub(arguments[i], 1, LOG_BYTES_MAX)
    end
  end
  write_log(whole(level), sub(concat(parts, " "), 1, LOG_BYTES_MAX))
end

function redis.setresp(...)
  if select("#", ...) ~= 1 then
    error({err = "ERR redis.setresp() requires one argument."})
  elseif whole(...) ~= 2 and whole(...) ~= 3 then
    error({err = "ERR RESP version must be 2 or 3."})
  end
  protocol = whole(...)
end

-- A script's writes are always replicated, whatever it requests.
function redis.set_repl(...)
  if select("#", ...) ~= 1 then
    error({err = "ERR redis.set_repl() requires one argument."})
  elseif not (whole(...) >= 0 and whole(...) <= 3) then
    error({err = "ERR Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE."})
  end
end

function redis.replicate_commands()
  return true
end

function redis.debug()
end

-- There is no debugger to stop at.
function redis.breakpoint()
  return false
end

-- ---- Reply encoding ----

local encode -- defined below; takes a value, the client's RESP version, and the nesting levels left

-- Cache the text of small numbers. Lua formats a number with sprintf, which costs more than all the
-- rest of encoding a value.
local digits = {}
for number = 0, 255 do
  digits[number] = tostring(number)
end

local function integer(number)
  if digits[number] then
    return digits[number]
  elseif not (number >= -2 ^ 63 and number < 2 ^ 63) then
    return "-9223372036854775808"
  end
  local text = format("%.0f", number < 0 and ceil(number) or floor(number))
  return text == "-0" and "0" or text
end

local function line(text)
  return (gsub(text, "[\r\n]", " "))
end

local function bulk(text)
  return "$" .. (digits[#text] or #text) .. "\r\n" .. text .. "\r\n"
end

local function array(items, resp, depth)
  local parts, count = {""}, 0
  for _, item in ipairs(items) do -- ipairs ignores metatables, so no script code runs here
    count = count + 1
    parts[count + 1] = encode(item, resp, depth)
  end
  parts[1] = "*" .. (digits[count] or count) .. "\r\n"
  return concat(parts)
end

local function pairs_of(items, resp, depth, both)
  local parts = {""}
  for key, value in next, items do
    parts[#parts + 1] = encode(key, resp, depth)
    if both then
      parts[#parts + 1] = encode(value, resp, depth)
    end
  end
  local count = #parts - 1
  if resp == 3 and both then
    parts[1] = "%" .. count / 2 .. "\r\n"
  else
    parts[1] = (resp == 3 and "~" or "*") .. count .. "\r\n"
  end
  return concat(parts)
end

local function encode_table(value, resp, depth)
  local field = rawget(value, "err")
  if type(field) == "string" then
    return "-" .. line(field) .. "\r\n"
  end
  field = rawget(value, "ok")
  if type(field) == "string" then
    return "+" .. line(field) .. "\r\n"
  end
  field = rawget(value, "double")
  if type(field) == "number" then
    local text = format_double(field)
    return resp == 3 and "," .. text .. "\r\n" or bulk(text)
  end
  field = rawget(value, "map")
  if type(field) == "table" then
    return pairs_of(field, resp, depth, true)
  end
  field = rawget(value, "set")
  if type(field) == "table" then
    return pairs_of(field, resp, depth, false)
  end
  field = rawget(value, "big_number")
  if type(field) == "string" then
    return resp == 3 and "(" .. line(field) .. "\r\n" or bulk(line(field))
  end
  field = rawget(value, "verbatim_string")
  if type(field) == "table" then
    local kind, text = rawget(field, "format"), rawget(field, "string")
    if type(kind) == "string" and type(text) == "string" then
      if resp == 3 then
        return "=" .. #text + 4 .. "\r\n" .. sub(kind .. "   ", 1, 3) .. ":" .. text .. "\r\n"
      end
      return bulk(text)
    end
  end
  return array(value, resp, depth)
end

function encode(value, resp, depth)
  local kind = type(value)
  if kind == "string" then
    return bulk(value)
  elseif kind == "number" then
    return ":" .. integer(value) .. "\r\n"
  elseif kind == "table" then
    if depth == 0 then
      met_limit = "stack"
      return "-ERR reached lua stack limit\r\n"
    end
    return encode_table(value, resp, depth - 1)
  elseif shown[value] then
    return "*0\r\n"
  elseif kind == "boolean" and protocol == 3 then
    return resp == 3 and (value and "#t\r\n" or "#f\r\n") or (value and ":1\r\n" or ":0\r\n")
  elseif value == true then
    return ":1\r\n"
  end
  return resp == 3 and "_\r\n" or "$-1\r\n"
end

-- ---- Libraries of functions ----

local registered -- the functions of the library being loaded, by name

local function refuse(mistake)
  error({err = "ERR " .. mistake})
end

local known_flags = {
  ["no-writes"] = true, ["allow-oom"] = true, ["allow-stale"] = true, ["no-cluster"] = true, ["allow-cross-slot-keys"] = true,
}

local function is_text(value)
  return type(value) == "string" or type(value) == "number"
end

local function checked_flags(flags)
  if type(flags) ~= "table" then
    refuse("flags argument to redis.register_function must be a table representing function flags")
  end
  local given = {}
  for _, flag in ipairs(flags) do
    if not known_flags[flag] then
      refuse("unknown flag given")
    end
    given[flag] = true
  end
  return given
end

local function named_arguments(options)
  if type(options) ~= "table" then
    refuse("calling redis.register_function with a single argument is only applicable to Lua table (representing named arguments).")
  end
  local given = {}
  for key, value in next, options do
    if not is_text(key) then
      refuse("named argument key given to redis.register_function is not a string")
    end
    key = lower(key)
    if key == "flags" then
      value = checked_flags(value)
    elseif key == "callback" then
      if type(value) ~= "function" then
        refuse("callback argument given to redis.register_function must be a function")
      end
    elseif key ~= "function_name" and key ~= "description" then
      refuse("unknown argument given to redis.register_function")
    elseif not is_text(value) then
      refuse(key .. " argument given to redis.register_function must be a string")
    end
    given[key] = value
  end
  if not given.function_name then
    refuse("redis.register_function must get a function name argument")
  elseif not given.callback then
    refuse("redis.register_function must get a callback argument")
  end
  return given
end

local function register_function(...)
  local count, name, callback = select("#", ...), ...
  if not registered then
    refuse("redis.register_function can only be called on FUNCTION LOAD command")
  elseif count < 1 or count > 2 then
    refuse("wrong number of arguments to redis.register_function")
  end
  local given = {}
  if count == 1 then
    given = named_arguments(name)
    name, callback = given.function_name, given.callback
  elseif not is_text(name) then
    refuse("first argument to redis.register_function must be a string")
  elseif type(callback) ~= "function" then
    refuse("second argument to redis.register_function must be a function")
  end
  name = tostring(name)
  if not find(name, "^[%w_]+$") then
    refuse("Library names can only contain letters, numbers, or underscores(_) and must be at least one character long")
  elseif registered[name] then
    refuse("Function already exists in the library")
  end
  registered[name] = {callback, given.description and tostring(given.description), given.flags}
end

-- The ``redis`` table that a library sees while it loads. No other globals are available then.
local library_api = protected(setmetatable({
  LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
  REDIS_VERSION = version, REDIS_VERSION_NUM = version_number,
  log = redis.log, register_function = register_function,
}, strict))
local library_globals = setmetatable({redis = library_api, server = library_api}, strict)

-- Abort a library that takes more than ``seconds`` to load. The library can't catch the error, because
-- it has no pcall while it loads.
local function limit_load(seconds)
  local end_s = clock() + seconds
  sethook(function()
    if clock() > end_s then
      refuse("FUNCTION LOAD timeout")
    end
  end, "", 10000)
end

-- Returns the library's functions, or nil and the error.
local function load_library(chunk)
  registered = {}
  visible.__index = library_globals
  limit_load(0.5)
  local done, mistake = pcall(chunk)
  sethook()
  visible.__index = globals
  local functions = registered
  registered = nil
  if done then
    return functions, nil
  end
  mistake = type(mistake) == "table" and mistake.err or "ERR " .. tostring(mistake)
  return nil, type(mistake) == "string" and mistake or "ERR unknown error"
end

-- ---- One script or function ----

local script, source -- the running function, and its chunk name

-- Return the script's line number and source name if it has only one line of code, and otherwise nil.
-- Error messages use this after a tail call has removed the script's stack frame.
-- The function's last line, with its "end", counts only if there is no other line.
local function only_line()
  local info, found = getinfo(script, "SL"), nil
  for line in next, info.activelines or {} do
    if line ~= info.lastlinedefined then
      if found then
        return nil
      end
      found = line
    end
  end
  return found or info.activelines and info.lastlinedefined, sub(source, 2)
end

for i, call in ipairs(library_functions) do
  library_functions[i] = hidden(call)
end
local libraries, reset_libraries, functions = load_libraries(
  getinfo, note_limit, only_line, shown, protected({}), unpack(library_functions)
)
for name, library in pairs(libraries) do
  globals[name] = protected(library)
end
for name, own in pairs(functions) do
  globals[name] = own
end

-- Whether the error being handled was raised by the script itself, with ``error`` or ``assert``.
-- Call this directly from the error handler, because it counts stack levels.
local function was_raised_by_script()
  local raiser, caller = getinfo(3, "f").func, getinfo(4, "S")
  return (raiser == error or raiser == assert) and caller.source ~= "=libraries"
end

-- The error handler for scripts. Returns a table with the error's text and the script's line number.
local function explain(mistake)
  if type(mistake) == "string" and is_stack_overflow(mistake) and not was_raised_by_script() then
    met_limit = "stack"
  end
  if type(mistake) ~= "table" then
    mistake = {err = "ERR " .. tostring(mistake)}
  end
  local level = 2
  local frame = getinfo(level, "Sl")
  while frame and frame.source ~= source do
    level = level + 1
    frame = getinfo(level, "Sl")
  end
  return {err = mistake.err, line = frame and frame.currentline or only_line()}
end

local function run(chunk, name, is_function, keys, arguments, resp)
  local call = chunk
  if is_function then
    function call()
      return chunk(keys, arguments)
    end
  else
    globals.KEYS, globals.ARGV = keys, arguments
  end
  script, source = chunk, is_function and "@user_function" or "@user_script"
  protocol = 2
  reset_libraries()
  local done, value = xpcall(call, explain)
  globals.KEYS, globals.ARGV, script = nil, nil, nil
  if done then
    return encode(value, resp, 100)
  end
  if type(value) ~= "table" then -- there was no memory left to run ``explain``
    note_limit(false, value)
    value = {err = "ERR " .. tostring(value)}
  end
  local text = type(value.err) == "string" and value.err or "ERR unknown error"
  text = text .. " script: " .. name
  if value.line then
    text = text .. ", on " .. source .. ":" .. value.line .. "."
  end
  return "-" .. line(text) .. "\r\n"
end

return compile, run, load_library, take_met_limit
