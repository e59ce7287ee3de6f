-- Compiles code so that no function with "..." can overflow Lua's stack (CVE-2014-5461).
--
-- Lua 5.1 reserves the stack for a call first, and then adds a nil for each missing argument of such a
-- function (``adjust_varargs`` in its ldo.c). The reserve has room for one nil. Lua checks the stack again
-- only if the body has no "...", when it builds the table ``arg``. So a function is *unsafe* if it has
-- more than one named parameter, and "..." in its body. Redis has patched its Lua, and lupa has not.
--
-- An unsafe function is rewritten, with the same line numbers:
--
--   function(key, ttl, ...) return f(...) end
--   function(...) local key, ttl = ...; return f(__select(3, ...)) end
--
-- Safety does not rest on the rewrite, because the bytecode is checked again afterwards.
local byte, dump, find, match, sub = string.byte, string.dump, string.find, string.match, string.sub
local concat, ipairs, loadstring, sort = table.concat, ipairs, loadstring, table.sort

-- ---- The check ----

local NEEDS_ARG = 4 -- the highest vararg flag of a function: it gets the table ``arg``

-- Whether a compiled chunk has an unsafe function. The format of the bytecode is in Lua's ldump.c.
local function has_unsafe_function(chunk)
  local code, at = dump(chunk), 13 -- skip the 12-byte header

  local function integer()
    local a, b, c, d = byte(code, at, at + 3)
    at = at + 4
    return a + 256 * (b + 256 * (c + 256 * d))
  end

  local function skip(size, count)
    at = at + size * count
  end

  local function skip_string()
    skip(1, integer() + 4) -- the size has 8 bytes
  end

  local function is_unsafe()
    skip_string() -- the source name
    skip(4, 2) -- the first and last line numbers
    local _, parameters, varargs = byte(code, at, at + 2)
    if varargs ~= 0 and varargs < NEEDS_ARG and parameters > 1 then
      return true
    end
    skip(1, 4)
    skip(4, integer()) -- instructions
    for _ = 1, integer() do -- constants
      local kind = byte(code, at)
      skip(1, 1)
      if kind == 4 then
        skip_string()
      else
        skip(1, kind == 3 and 8 or kind) -- a number takes 8 bytes, a boolean 1, and nil 0
      end
    end
    for _ = 1, integer() do
      if is_unsafe() then
        return true
      end
    end
    skip(4, integer()) -- the lines of the instructions
    for _ = 1, integer() do -- local variables
      skip_string()
      skip(4, 2)
    end
    for _ = 1, integer() do -- upvalues
      skip_string()
    end
    return false
  end

  return is_unsafe()
end

-- ---- The rewrite ----

-- Return the position after the long string that begins at ``at``, or nil if none begins there.
local function skip_long_string(code, at)
  local equals = match(code, "^%[(=*)%[", at)
  return equals and find(code, "]" .. equals .. "]", at, true) + #equals + 2
end

local function skip_quoted_string(code, at)
  local stops = "[\\" .. sub(code, at, at) .. "]"
  at = find(code, stops, at + 1)
  while sub(code, at, at) == "\\" do
    at = find(code, stops, at + 2)
  end
  return at + 1
end

-- Iterate over the tokens of valid Lua code and their positions, without strings and comments.
local function iterate_tokens(code)
  local after = 1
  return function()
    while true do
      local at = find(code, "%S", after)
      if not at then
        return nil
      end
      local token = match(code, "^[%w_]+", at) or match(code, "^%.%.?%.?", at)
        or match(code, "^%-%-", at) or sub(code, at, at)
      if token == "--" then
        after = skip_long_string(code, at + 2) or find(code, "[\r\n]", at) or #code + 1
      elseif token == '"' or token == "'" then
        after = skip_quoted_string(code, at)
      else
        after = skip_long_string(code, at)
        if not after then
          after = at + #token
          return token, at
        end
      end
    end
  end
end

-- Read a function's header, which follows the token "function". Returns the number of commas in it, and
-- the positions of its parentheses and last comma. ``uses`` is left for the "..." in its body.
local function read_header(next_token)
  local header = {commas = 0, uses = {}}
  for token, at in next_token do
    if token == ":" then
      header.is_method = true
    elseif token == "(" then
      header.open = at
    elseif token == "," then
      header.commas, header.comma = header.commas + 1, at
    elseif token == ")" then
      header.close = at
      return header
    end
  end
end

local function find_unsafe_functions(code)
  local next_token, found = iterate_tokens(code), {}
  -- For each open block, the header of the function that contains it. The first is the chunk's.
  local blocks = {{commas = 0, uses = {}}}
  for token, at in next_token do
    local header = blocks[#blocks]
    if token == "function" then
      blocks[#blocks + 1] = read_header(next_token)
    elseif token == "do" or token == "if" then
      blocks[#blocks + 1] = header
    elseif token == "end" then
      blocks[#blocks] = nil
    elseif token == "..." and header.commas > (header.is_method and 0 or 1) then
      if #header.uses == 0 then
        found[#found + 1] = header
      end
      header.uses[#header.uses + 1] = at
    elseif token == "(" and header.previous == "..." and #header.uses > 0 then
      -- This begins a statement. It would continue the call that replaces the "...".
      header.uses[#header.uses + 1] = at
    end
    header.previous = token
  end
  return found
end

local function rewrite_unsafe_functions(code)
  local edits = {} -- each has a position, the number of bytes that it replaces, and the new text
  for _, header in ipairs(find_unsafe_functions(code)) do
    edits[#edits + 1] = {header.open, 1, "(...) local "}
    edits[#edits + 1] = {header.comma, 1, " ="}
    edits[#edits + 1] = {header.close, 1, ";"}
    local rest = " __select(" .. header.commas + 1 .. ", ...)"
    for _, at in ipairs(header.uses) do
      edits[#edits + 1] = sub(code, at, at) == "(" and {at, 0, ";"} or {at, 3, rest}
    end
  end
  sort(edits, function(one, other) return one[1] < other[1] end)
  local pieces, after = {}, 1
  for i, edit in ipairs(edits) do
    pieces[i] = sub(code, after, edit[1] - 1) .. edit[3]
    after = edit[1] + edit[2]
  end
  return concat(pieces) .. sub(code, after)
end

-- Like ``loadstring``. The chunk's environment must have ``select`` under the name ``__select``.
return function(code, name)
  local chunk, mistake = loadstring(code, name)
  if chunk and find(code, "...", 1, true) and has_unsafe_function(chunk) then
    chunk, mistake = loadstring(rewrite_unsafe_functions(code), name)
    if chunk and has_unsafe_function(chunk) then
      return nil, "a function with '...' can't be compiled safely: give it one other parameter at most"
    end
  end
  return chunk, mistake
end
