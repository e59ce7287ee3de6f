"""The Lua sandbox converts values as Redis 7.0.15 does, and keeps scripts from escaping."""

import math
import random
import struct
import sys
from collections.abc import Sequence

import pytest

from kvstore.errors import BadRequestError
from kvstore.node.scripts.lua_sandbox import MEMORY_BYTES_MAX, Sandbox, ScriptError
from kvstore.protocol.replies import OK, Reply, SetReply

pytest.importorskip("lupa")

# What ``redis.call`` returns in these tests, by command name.
REPLIES: dict[bytes, Reply] = {
    b"int": 7,
    b"bulk": b"x",
    b"null": None,
    b"ok": OK,
    b"list": [1, None, b"x", [OK, BadRequestError("no")]],
    b"map": {b"a": 1},
    b"set": SetReply([b"a"]),
}


def call(argv: Sequence[bytes]) -> Reply:
    if argv[0] == b"fail":
        raise BadRequestError("no")
    if argv[0] == b"large":
        return argv[1] * (MEMORY_BYTES_MAX // 4)
    return REPLIES.get(argv[0], [*argv])


def may(argv: Sequence[bytes]) -> Reply:
    if argv[0] == b"fail":
        raise BadRequestError("no")
    return int(argv[0] == b"int")


@pytest.fixture(scope="module")
def sandbox() -> Sandbox:
    """Return one sandbox that all tests share."""
    return Sandbox(call, may, "7.0.15")


def run(sandbox: Sandbox, code: str, protocol: int = 2) -> str:
    """Run a script, and return its RESP reply with spaces in place of CR LF."""
    function = sandbox.compile(code.encode())
    reply = sandbox.run(function, b"<sha>", [b"k1", b"k2"], [b"a1"], protocol)
    assert reply.endswith(b"\r\n")
    return reply.decode()[:-2].replace("\r\n", " ")


@pytest.mark.parametrize(
    ("code", "reply"),
    [
        ("return 3.99", ":3"),
        ("return -3.99", ":-3"),
        ("return -0.1", ":0"),
        ("return 1e300", ":-9223372036854775808"),
        ("return 9007199254740993", ":9007199254740992"),
        ("return 'a\\r\\nb'", "$4 a b"),
        ("return", "$-1"),
        ("return {true, false, {}, 'x'}", "*4 :1 $-1 *0 $1 x"),
        ("return {1, 2, nil, 4}", "*2 :1 :2"),
        ("return {ok = 'fine'}", "+fine"),
        ("return {err = 'MY mistake'}", "-MY mistake"),
        ("return redis.status_reply('fine')", "+fine"),
        ("return redis.error_reply('mistake')", "-ERR mistake"),
        ("return redis.error_reply('-MY mistake')", "-MY mistake"),
        ("return {double = 1.5}", "$3 1.5"),
        ("return {{double = 0.1}, {double = 3}, {double = -1 / 0}}", "*3 $3 0.1 $1 3 $4 -inf"),
        ("return {KEYS[2], ARGV[1], #KEYS}", "*3 $2 k2 $2 a1 :2"),
        ("return redis.sha1hex('')", "$40 da39a3ee5e6b4b0d3255bfef95601890afd80709"),
        ("return select(2, pcall(loadstring('error(1)', '=a\\0b')))", "$6 a:1: 1"),
        ("return select(2, loadstring('(', '=a\\0b'))", "$35 a:1: unexpected symbol near '<eof>'"),
        # How ``redis.call`` converts replies to Lua values.
        ("return type(redis.call('int'))", "$6 number"),
        ("return redis.call('null') == false", ":1"),
        ("return redis.call('ok').ok", "$2 OK"),
        ("return redis.call('ok')", "+OK"),
        ("return redis.call('list')", "*4 :1 $-1 $1 x *2 +OK -ERR no"),
        ("return redis.call('map')", "*2 $1 a :1"),
        ("return redis.pcall('fail').err", "$6 ERR no"),
        ("return {redis.acl_check_cmd('int', 1), redis.acl_check_cmd('x')}", "*2 :1 $-1"),
        ("local fine, e = pcall(redis.call, 'fail') return e", "$6 ERR no"),
        ("local fine, e = pcall(error, {err = 'MY x', a = 1}) return e", "$4 MY x"),
        ("local fine, e = pcall(error, {a = 'x'}) return e.a", "$1 x"),
        ("return {pcall(function(...) return ... end, 1, 2)}", "*3 :1 :1 :2"),
        # After ``redis.setresp(3)``, replies keep their RESP3 types.
        ("redis.setresp(3) return redis.call('null') == nil", ":1"),
        ("redis.setresp(3) return redis.call('map').map.a", ":1"),
        ("redis.setresp(3) return {true, false}", "*2 :1 :0"),
        ("redis.setresp(3) return tostring(redis.call('set').set.a)", "$4 true"),
    ],
)
def test_values_convert_between_lua_and_resp_as_in_redis(
    sandbox: Sandbox, code: str, reply: str
) -> None:
    assert run(sandbox, code) == reply


@pytest.mark.parametrize(
    ("call", "reply"),
    [
        ("#redis.call(unpack(words))", ":7999"),
        ("#redis.call('x', 'y', unpack(words))", ":8001"),
        (
            "redis.pcall('x', nil, unpack(words))",
            "-ERR Lua redis lib command arguments must be strings or integers",
        ),
    ],
)
def test_script_can_pass_thousands_of_arguments_to_a_command(
    sandbox: Sandbox, call: str, reply: str
) -> None:
    code = "local words = {} for i = 1, 7999 do words[i] = i end return "

    assert run(sandbox, code + call) == reply


def test_redis_call_formats_number_arguments_with_the_fewest_digits(sandbox: Sandbox) -> None:
    code = "return redis.call('echo', 1, 1.5, 2^53, 1e20, -0.1)"

    args = run(sandbox, code).split()[2::2]
    assert args == ["echo", "1", "1.5", "9007199254740992", "1e+20", "-0.1"]


def test_script_returns_resp3_types_to_a_resp3_client(sandbox: Sandbox) -> None:
    code = """redis.setresp(3)
    return {true, {double=1.5}, {map={a=1}}, {set={b=true}}, {big_number='12'}, false,
            {verbatim_string={format='txt', string='x'}}}"""

    assert run(sandbox, code, 3) == "*7 #t ,1.5 %1 $1 a :1 ~1 $1 b (12 #f =5 txt:x"


@pytest.mark.parametrize(
    ("code", "text"),
    [
        ("error('x')", "-ERR user_script:1: x"),
        ("error({err = 'MY x'})", "-MY x"),
        ("return redis.call('fail')", "-ERR no"),
        ("x = 1", "-ERR user_script:1: Attempt to modify a readonly table"),
        ("redis.x = 1", "-ERR user_script:1: Attempt to modify a readonly table"),
        (
            "return x",
            "-ERR user_script:1: Script attempted to access nonexistent global variable 'x'",
        ),
        ("redis.call()", "-ERR Please specify at least one argument for this redis lib call"),
        ("redis.call({})", "-ERR Lua redis lib command arguments must be strings or integers"),
    ],
)
def test_error_names_the_script_and_its_line(sandbox: Sandbox, code: str, text: str) -> None:
    assert run(sandbox, code) == f"{text} script: <sha>, on @user_script:1."


def test_script_with_a_syntax_error_is_refused(sandbox: Sandbox) -> None:
    with pytest.raises(ScriptError, match=r"^Error compiling script \(new function\): user_sc"):
        sandbox.compile(b"return (")


@pytest.mark.parametrize(
    "code",
    [
        "rawset(string, 'format', 1)",
        "string.format = 1",
        "table.insert(string, 1)",
        "rawset(_G, 'KEYS', 1)",
        "setmetatable(_G, {})",
        "getmetatable('').__index = {}",
        "getmetatable('').__index.format = 1",
        "getmetatable(_G).__index = {}",
        "getmetatable(string).__index = {}",
        "math.random = nil",
    ],
)
def test_script_cannot_modify_shared_lua_globals(sandbox: Sandbox, code: str) -> None:
    """The scripts of all clients share one Lua state."""
    assert run(sandbox, code).startswith("-ERR")

    assert run(sandbox, "return ('%d'):format(5) .. #string.format('%s', 'x')") == "$2 51"


@pytest.mark.parametrize(
    ("code", "reply"),
    [
        ("return type(_G) .. type(redis) .. type(cjson.null)", "$18 tabletableuserdata"),
        ("local n = 0 for name, call in pairs(bit) do n = n + 1 end return n", ":12"),
        ("for name in pairs(redis) do if name == 'call' then return name end end", "$4 call"),
        ("return rawget(_G, 'missing') == nil and rawget(_G, 'redis') == redis", ":1"),
        ("return redis", "*0"),
        ("return #string", ":0"),
        ("return getmetatable(redis)", "$-1"),
        ("return getmetatable(setmetatable({}, {__metatable = 'mine'}))", "$4 mine"),
        (
            "for name, library in pairs({string, _G}) do for k in pairs(library) do k = 1 end end",
            "$-1",
        ),
    ],
)
def test_read_only_lua_library_behaves_like_a_plain_table(
    sandbox: Sandbox, code: str, reply: str
) -> None:
    assert run(sandbox, code) == reply


def test_script_cannot_modify_a_lua_library_through_pairs(sandbox: Sandbox) -> None:
    """``pairs`` returns the table that it iterates over, so that must not be the real library."""
    run(sandbox, "local _, found = pairs(string) found.format = nil found.new = 1")

    assert run(sandbox, "return type(string.format) .. type(string.new)") == "$11 functionnil"


@pytest.mark.parametrize("call", ["rawset(_G, 'x', 1)", "setmetatable(_G, {})"])
def test_modifying_lua_globals_fails_with_the_same_error_as_in_redis(
    sandbox: Sandbox, call: str
) -> None:
    text = "Attempt to modify a readonly table"

    assert run(sandbox, call) == f"-ERR {text} script: <sha>, on @user_script:1."
    assert run(sandbox, f"return {{pcall(function() {call} end)}}") == f"*2 $-1 ${len(text)} {text}"


@pytest.mark.parametrize(
    ("call", "text"),
    [
        ("pairs(nil)", "bad argument #1 to 'pairs' (table expected, got nil)"),
        ("unpack(nil)", "bad argument #1 to 'unpack' (table expected, got nil)"),
        ("setmetatable({}, 1)", "bad argument #2 to 'setmetatable' (nil or table expected)"),
        ("type()", "bad argument #1 to 'type' (value expected)"),
    ],
)
def test_bad_argument_to_a_lua_builtin_names_the_script_line(
    sandbox: Sandbox, call: str, text: str
) -> None:
    reply = run(sandbox, f"\nlocal x = {call}")

    assert reply == f"-ERR user_script:2: {text} script: <sha>, on @user_script:2."


@pytest.mark.parametrize(
    "name",
    [
        *("python", "io", "debug", "package", "require", "module", "dofile", "loadfile"),
        *("getfenv", "setfenv", "newproxy", "print"),
    ],
)
def test_script_cannot_access_unsafe_lua_globals(sandbox: Sandbox, name: str) -> None:
    for code in (f"return {name}", f"return loadstring('return {name}')()", f"return _G.{name}"):
        assert f"nonexistent global variable '{name}'" in run(sandbox, code)


def test_script_can_not_load_compiled_code(sandbox: Sandbox) -> None:
    """Lua does not verify bytecode, so crafted bytecode could read and write any process memory."""
    code = "local f, why = loadstring(string.dump(function() return 1 end)) return why"

    assert run(sandbox, code) == "$30 attempt to load a binary chunk"


@pytest.mark.parametrize(
    "bounds", ["-1, 2^31 - 1", "-2^31, 2^31 - 1", "0, 2^31 - 1", "0/0, 1", "1, 1e300", "1, 8001"]
)
def test_lua_unpack_refuses_huge_ranges(sandbox: Sandbox, bounds: str) -> None:
    """A huge range would make ``unpack`` write outside Lua's memory."""
    assert "too many results to unpack" in run(sandbox, f"return {{unpack({{}}, {bounds})}}")


VARARG_SCRIPTS = [
    "local function f(a, ...) return ... end return f(1, 2, 3)",
    "local function f(a, b, ...) return a, b, arg.n, unpack(arg) end return f(1, 2, 3, 4)",
    "local function f(a, b, ...) return b, a, ... end return f(1, 2, 3, nil)",
    "local function f(a, b, c, ...) return c, select('#', ...), (...), #{...} end return f(1)",
    "local t = {n = 7} function t:f(a, ...) return self.n, a, ... end return t:f(1, 2, 3)",
    "local function f(select, b, ...) select = 5 return select, b,... end return f(1, 2, 3)",
    "local function f(a, --[[),]] b, -- ...)\n ... ) return...,a..b.. ... end return f(1, 2, 3)",
    r"""local function f(a, b, ...) return 'end\\', "\"...", [=[]] end ...]=], ... end return f(1, 2, 3)""",
    "local function f(a, b, ...) local c = ...\n(tostring)(a) return c end return f(1, 2, 3)",
    """local function f(a, b, ...)
        for _ = 1, 2 do if a then repeat a = a + ... until true elseif b then end end
        local function g(...) return ... end
        local function h(c, d, e, ...) return e, ... end
        return a, g(b), h(0, ...)
    end
    return select('#', ...), f(1, 2, 3, 4, 5) -- end""",
    "local function f(a,\nb,\n...)\nerror(..., 1) end return pcall(f, 1, 2, 'line')",
    "local function f(a, b, ...) error(..., 2) end\nreturn pcall(function() f(1, 2, 'x') end)",
]


@pytest.mark.parametrize("code", VARARG_SCRIPTS)
def test_vararg_function_gives_the_same_results_as_in_plain_lua(
    sandbox: Sandbox, code: str
) -> None:
    script = f"""local function show(...)
        local shown = {{}}
        for i = 1, select('#', ...) do shown[i] = tostring((select(i, ...))) end
        return table.concat(shown, '|')
    end
    return show(assert(loadstring([==[{code}]==], 'code'))())"""
    expected = pytest.importorskip("lupa.lua51").LuaRuntime().execute(script)

    assert run(sandbox, script) == f"${len(expected)} {expected}"


@pytest.mark.parametrize("result", ["select('#', ...)", "arg.n"])
def test_vararg_function_with_many_missing_arguments_stays_within_the_stack(
    sandbox: Sandbox, result: str
) -> None:
    """A new coroutine has a small stack, whose end these calls reach at one depth or another."""
    names = ", ".join(f"p{number}" for number in range(150))
    code = f"""local function f({names}, ...) return {result} + 1 end
    local function descend(depth) return 0 + (depth == 0 and f() or descend(depth - 1)) end
    local sum = 0
    for depth = 1, 200 do sum = sum + coroutine.wrap(descend)(depth) end
    return sum"""

    assert run(sandbox, code) == ":200"


def test_library_can_call_a_vararg_function_while_it_loads(sandbox: Sandbox) -> None:
    code = b"""local function add(a, b, ...) redis.register_function(a .. b, ...) end
    add('na', 'me', function() end)"""

    assert [*sandbox.load_library(code)] == [b"name"]


def test_os_library_has_only_a_clock(sandbox: Sandbox) -> None:
    code = "local names = {type(os.clock())} for k in pairs(os) do names[#names + 1] = k end"

    assert run(sandbox, f"{code} return names") == "*2 $6 number $5 clock"


def test_lua_unpack_function_can_return_a_slice_of_a_list(sandbox: Sandbox) -> None:
    code = "local t = {1, 2, 3} return {unpack(t), unpack(t, 2), unpack(t, 2, 2), (unpack(t, 9))}"

    assert run(sandbox, code) == "*3 :1 :2 :2"
    assert run(sandbox, "return {unpack({1, 2, 3}, '2')}") == "*2 :2 :3"


def test_script_sees_no_python_object_in_an_error(sandbox: Sandbox) -> None:
    """The attributes of a Python exception would give a script access to the whole interpreter."""
    code = """local function f() redis.call('fail') end
    local _, e = xpcall(f, function(e) return e end)
    return type(e) .. type(e.err) .. type(redis.call)"""

    assert run(sandbox, code) == "$19 tablestringfunction"


@pytest.mark.parametrize(
    ("call", "kind"),
    [
        ("redis.log(0/0, 'x')", "table"),
        ("redis.log(1, odd(5))", "nil"),
        ("redis.sha1hex(odd({}))", "string"),
        ("redis.call(odd('x'))", "table"),
        ("redis.call(redis)", "table"),
        ("redis.call(print)", "table"),
        ("redis.setresp(0/0)", "table"),
        ("pairs(print)", "string"),
    ],
)
def test_script_cannot_obtain_a_python_object_by_passing_unusual_values(
    sandbox: Sandbox, call: str, kind: str
) -> None:
    code = f"""local print = function() end
    local function odd(text) return setmetatable({{}}, {{__tostring = function() return text end}}) end
    local function run() return {call} end
    local _, result = xpcall(run, function(mistake) return mistake end)
    return {{type(result), type(result) == 'table' and type(result.err)}}"""

    text = "$6 string" if kind == "table" else "$-1"
    assert run(sandbox, code) == f"*2 ${len(kind)} {kind} {text}"


def test_python_object_leaked_to_a_script_cannot_be_inspected_or_changed(
    sandbox: Sandbox,
) -> None:
    """This is the second line of defense, in case a bug hands a Python object to a script."""
    function = sandbox.compile(b"""
    local object, found = KEYS[1], {}
    found[1] = type(object)
    found[2] = tostring(getmetatable(object))
    found[3] = tostring(pcall(function() return object[1] end))
    found[4] = tostring(pcall(function() object[1] = 1 end))
    found[5] = tostring(pcall(setmetatable, object, {}))
    return table.concat(found, ' ')""")
    leaked: list[object] = [[b"secret"]]

    reply = sandbox.run(function, b"<sha>", leaked, [], 2)  # type: ignore[arg-type]

    assert reply == b"$32\r\nuserdata false false false false\r\n"


def test_script_cannot_catch_an_internal_exception_of_a_command() -> None:
    """The failed command may have left its changes half done, so the script must not continue."""

    def call(argv: Sequence[bytes]) -> Reply:
        calls.append(argv)
        raise ZeroDivisionError

    calls: list[Sequence[bytes]] = []
    sandbox = Sandbox(call, may, "7.0.15")

    with pytest.raises(ZeroDivisionError):
        run(sandbox, "return {redis.pcall('a'), redis.pcall('b')}")
    assert calls == [[b"a"]]


@pytest.mark.slow
def test_redis_call_reply_beyond_the_lua_memory_limit_is_an_error(sandbox: Sandbox) -> None:
    code = """local kept = {}
    for i = 1, 9 do
      local reply = redis.pcall('large', i)
      if reply.err then return reply end
      kept[i] = reply
    end"""

    assert run(sandbox, code) == "-ERR not enough memory"
    assert run(sandbox, "return #redis.call('large', 'x')") == f":{MEMORY_BYTES_MAX // 4}"


def test_script_that_exhausts_lua_memory_gets_an_error(sandbox: Sandbox) -> None:
    code = "local s = 'x' while true do s = s .. s end"

    assert "not enough memory" in run(sandbox, code)
    assert run(sandbox, "return 1") == ":1"


def test_math_randomseed_does_not_affect_later_scripts(sandbox: Sandbox) -> None:
    """The expected numbers are those that Redis returns for the same seed."""
    seeded = "math.randomseed(1) return {math.random(1000000), math.random(10)}"

    for _ in range(2):
        assert run(sandbox, seeded) == "*2 :41631 :5"
    assert len({run(sandbox, "return math.random(1e9)") for _ in range(3)}) == 3
    assert run(Sandbox(call, may, "7.0.15"), "return math.random(1e9)") != run(
        Sandbox(call, may, "7.0.15"), "return math.random(1e9)"
    )


def test_cjson_options_do_not_outlive_the_script(sandbox: Sandbox) -> None:
    """This differs from Redis, where the options persist for later scripts."""
    for _ in range(2):
        code = "local text = cjson.encode(1 / 3) cjson.encode_number_precision(3) return text"
        assert run(sandbox, code) == "$16 0.33333333333333"


@pytest.mark.parametrize(
    ("call", "mistake"),
    [
        ("cjson.decode, string.rep('[', 1e6)", "too many nested data structures"),
        ("cmsgpack.unpack, string.rep(string.char(0x91), 1e6)", "stack overflow"),
        ("cmsgpack.unpack, string.char(0xdd, 255, 255, 255, 255)", "Missing bytes"),
        ("cmsgpack.unpack, string.rep('x', 1e6)", "too many return values"),
        ("struct.unpack, string.rep('b', 1e5), string.rep('x', 1e5)", "too many results"),
        ("struct.pack, 'i', {}", "number expected, got table"),
        ("bit.band, print", "number expected, got function"),
    ],
)
def test_lua_libraries_reject_hostile_input_with_an_error(
    sandbox: Sandbox, call: str, mistake: str
) -> None:
    code = f"local print = function() end return {{select(2, pcall({call}))}}"

    assert mistake in run(sandbox, code)


@pytest.mark.parametrize("name", ["string", "redis.call", "KEYS", "_G", "pcall"])
def test_library_code_can_only_register_functions_during_function_load(
    sandbox: Sandbox, name: str
) -> None:
    with pytest.raises(ScriptError, match=r"^Error registering functions: ERR user_function:2: "):
        sandbox.load_library(f"\nlocal found = {name}".encode())

    assert run(sandbox, "return type(redis.call) .. #KEYS") == "$9 function2"
    assert run(sandbox, "return redis.register_function") == "$-1"


@pytest.mark.slow
def test_loading_a_library_with_an_infinite_loop_times_out(sandbox: Sandbox) -> None:
    """The timeout applies only to loading. The library's functions may run for longer."""
    mistake = r"^Error registering functions: ERR FUNCTION LOAD timeout$"
    with pytest.raises(ScriptError, match=mistake):
        sandbox.load_library(b"while true do end")

    functions = sandbox.load_library(
        b"redis.register_function('f', function() for i = 1, 1e8 do end return 1 end)"
    )
    assert sandbox.run(functions[b"f"].callback, b"f", [], [], 2, is_function=True) == b":1\r\n"


def test_function_keeps_its_library_locals_between_calls(sandbox: Sandbox) -> None:
    functions = sandbox.load_library(
        b"local n = 0 redis.register_function('f', function(keys, args)"
        b" n = n + 1 return {n, keys[1], #args} end)"
    )
    for count in (1, 2):
        reply = sandbox.run(functions[b"f"].callback, b"f", [b"k"], [], 2, is_function=True)
        assert reply == b"*3\r\n:%d\r\n$1\r\nk\r\n:0\r\n" % count


def test_cmsgpack_decodes_floating_point_numbers_without_losing_precision(sandbox: Sandbox) -> None:
    rng = random.Random(1)
    numbers = [0.0, -0.0, 5e-324, sys.float_info.min, -sys.float_info.max, math.inf, 1.8e12]
    numbers += [math.ldexp(rng.uniform(-1, 1), rng.randrange(-1070, 1024)) for _ in range(200)]
    function = sandbox.compile(b"return string.format('%.17g', cmsgpack.unpack(ARGV[1]))")

    for number in numbers:
        reply = sandbox.run(function, b"<sha>", [], [struct.pack(">Bd", 0xCB, number)], 2)
        assert reply.split()[1] == b"%.17g" % number
