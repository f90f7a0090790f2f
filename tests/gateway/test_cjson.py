"""The `cjson` of scripts gives the same results and errors as that of a real `redis-server`."""

import json
import random

import pytest

from tests import SEED

SCRIPTS = r"""
return {cjson.encode({}), cjson.encode({1, 'a', true, {b = cjson.null}}), cjson.encode(nil), cjson.encode({[3] = 1})}
return {cjson.encode(0.1), cjson.encode(2^53), cjson.encode(-0.0), cjson.encode(1e300), cjson.encode({[1.5] = 1})}
return {cjson.encode({a = 1, b = 2, c = {d = {}}, [0] = 3}), cjson.encode({1, 2, x = 3}), cjson.encode({[10] = 1})}
local all = '' for byte = 0, 255 do all = all .. string.char(byte) end return cjson.encode({[all] = all})
return cjson.encode(setmetatable({[2] = 1}, {__index = function() return 5 end}))
return {cjson._NAME, cjson._VERSION, tostring(cjson.null), type(cjson.null), cjson.null, 1}
return {cjson.decode('null') == cjson.null, cjson.decode('[1,null,false,"a"]'), cjson.decode(12), #cjson.decode('{}')}
return cjson.decode([["\u0041\u00e9\u07ff\u0800\u20ac\uffff\ud83d\ude00\udbff\udfff\u0000\/"]])
return {select(2, pcall(cjson.decode, '{')), select(2, pcall(cjson.encode, type))}
return cjson.encode({[11] = 1})
return cjson.encode({[true] = 1})
return cjson.encode(0 / 0)
return cjson.encode({[math.huge] = 1, a = 1})
return cjson.encode()
return cjson.encode(1, 2)
return cjson.decode({})
return cjson.decode(false)
return cjson.decode(('['):rep(1001))
return #cjson.encode(cjson.decode(('['):rep(1000) .. (']'):rep(1000)))
local t = {} t[1] = t cjson.encode(t)
redis.call('set', 'kept', 1);;local value = cjson.decode('x')
redis.call('ping');;return cjson.decode('x')
cjson.encode = nil
redis.call('set', 'k', cjson.null)
local c = cjson.new() return {{c.encode_sparse_array()}, {c.encode_sparse_array('on', nil, 3)}, c.encode({[4] = 1})}
local c = cjson.new() c.encode_sparse_array(false, 0) return c.encode({[20] = 1})
local c = cjson.new() c.encode_number_precision(3) return {c.encode(math.pi), cjson.encode(math.pi)}
local c = cjson.new() return {c.encode_invalid_numbers(true), c.encode({0 / 0, math.huge, -math.huge})}
local c = cjson.new() return {c.encode_invalid_numbers('null'), c.encode(0 / 0), c.encode_keep_buffer('off')}
local c = cjson.new() c.encode_max_depth(1) c.encode({{}})
local c = cjson.new() c.decode_max_depth('2') c.decode('[ [ {}]]')
cjson.encode_max_depth(0)
cjson.encode_max_depth('x')
cjson.encode_max_depth(1, 2)
cjson.encode_sparse_array(nil, -1)
cjson.encode_keep_buffer('null')
cjson.encode_keep_buffer({})
"""
ROUND_TRIP = """local c = cjson.new()
c.encode_invalid_numbers(true) c.decode_invalid_numbers(ARGV[2])
local text = c.encode(c.decode(ARGV[1])) return text"""
FRAGMENTS = [
    *r'{ } [ ] : , " \ \u \ud83d \ude00 \u12 \x'.split(),
    *"0 1 - + . e E5 0x 1F p2 inf Infinity NaN nan(1) null true nul".split(),
    *("", " ", "\n", "\0", "\f", "é"),
]


def random_value(draw, depth=0):
    match draw.randrange(4 if depth < 3 else 2):
        case 0:
            return draw.choice([None, True, False, 0, -17, 2.5e-7, 1e21, 1234567890123456, draw.random()])
        case 1:
            return "".join(draw.choices('ab"\\/\n\x7fé€😀', k=draw.randrange(4)))
        case 2:
            return [random_value(draw, depth + 1) for _ in range(draw.randrange(4))]
    return {key: random_value(draw, depth + 1) for key in draw.sample(["a", "b", "", "1", "é"], draw.randrange(4))}


@pytest.mark.gate
def test_results_errors_and_settings_match_redis(call, redis_call):
    for script in SCRIPTS.strip().splitlines():
        words = "eval", script.replace(";;", "\n"), 0
        assert call(*words) == redis_call(*words), script


@pytest.mark.gate
def test_random_documents_and_damaged_ones_match_redis(call, redis_call):
    draw, commands = random.Random(SEED), []
    for _ in range(3000):
        text = json.dumps(random_value(draw), ensure_ascii=draw.random() < 0.5)
        for _ in range(draw.randrange(3)):
            at = draw.randint(0, len(text))
            text = text[:at] + "".join(draw.choices(FRAGMENTS, k=draw.randint(1, 2))) + text[at + draw.randrange(3) :]
        commands.append(["eval", ROUND_TRIP, 0, text, draw.choice(["on", "off"])])
    for words, ours, theirs in zip(commands, call.pipeline(commands), redis_call.pipeline(commands), strict=True):
        assert ours == theirs, words[3:]


def test_settings_end_with_the_script_that_changed_them(call):
    scripts = "cjson.encode_number_precision(2) return cjson.encode(1.25e-3)", "return cjson.encode(1.25e-3)"
    assert call.pipeline([["eval", script, 0] for script in scripts]) == [b"0.0013", b"0.00125"]
