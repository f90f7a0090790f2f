"""Seeded random commands, valid and invalid, whose replies depend neither on timing nor on chance."""

import platform
import random
import time

TTL_STEP_SECONDS = 2000
"""All TTLs differ by a multiple of this, which is far longer than a test takes."""

_INTEGER_EDGES = f"{2**63 - 1} {-(2**63)} {2**63} 007 +1 -0 1.5 x"
_FLOATS = "0 1 -1 2 2.5 0.1 0.2 -0.3 1e3 1E-5 .5 5. +3 -0 0x10 0x1.8p1 1e17 123456789.123456789 inf -inf +Infinity"
WORDS = {
    "K": "a b c m:1 m:2 n x* y z".split(),
    "S": "a b m:1 y z".split(),
    "H": ["h", "h", "w", "a"],
    "T": ["c", "t", "t", "z"],
    "Z": ["e", "e", "zz", "zz", "b"],
    "L": ["l", "l", "x*", "y"],
    "V": [
        "",
        "v",
        "hello world",
        "10",
        "-3",
        "1.5",
        " 1",
        "1 ",
        "a\r\nb",
        "\0",
        "\xffmadkv:hash\n",
        *_INTEGER_EDGES.split(),
    ],
    "M": ["p", "q", "r", "s", "", "1", "2", "10"],
    "I": [*"0 1 2 3 -1 -2 -3 7 100 -100".split() * 4, "", *_INTEGER_EDGES.split()],
    "OFFSET": f"0 1 3 20 -1 x {2**29} {2**62}".split(),
    "F": [*_FLOATS.split(), "nan", "", " 1", "1 ", "1_0", "1e", "1e400", "1e-400", "1e5000", "x"],
    "B": [*"-inf +inf 0 1 2 (1 (2 2.5 (2.5 1000 (-inf (inf".split() * 2, "(", "", " 1", "1e400", "nan", "[1", "x"],
    "GLOB": r"* ? ?? m:* *:? [a-c] [^a-c] [c-a] x\* [abz]* m:[12 \a *z* [] [^] a** [\]a] [a-] \ nothing".split(),
    "SETTING": ["nx", "XX", "get", "keepttl", "EX SECONDS", "px MS", "exat AT", "pxat AT_MS"],
    "GETTING": ["persist", "ex SECONDS", "PX MS", "exat AT", "pxat AT_MS"],
    "IF": "nx xx GT lt".split(),
    "ADDING": "nx xx gt LT ch incr".split(),
    "N": [*"1 2 2 2 2 2".split(), "0", "3", "-1", "x"],
    "SMALL": [*"0 1 2 -1 -3 x".split(), str(2**62), str(-(2**63))],
    "PAGE": ["100", "100", "0", "x"],  # with fewer, Redis may need several pages
    "RANK": "0 1 1 2 3 -1 -1 -2 100 x".split(),
    "CURSOR": [*"0 0 0 0 0 0".split(), "", "+0", "-0", " 0", "x", str(2**64)],
    "MEMBERS": "* ? [p-r] 1* *0 [^1] nothing".split(),
    "X": ["-", "+", "-", "+", "[p", "(p", "[r", "(r", "[", "(", "[1", "(10", "[z", "p", "", "+p"],
    "END": ["left", "RIGHT", "left", "RIGHT", "min"],
    "EXTREME": ["min", "MAX", "min", "MAX", "left"],
    "SIDE": ["before", "AFTER", "left"],
    "SCANNING": ["match MEMBERS", "MATCH MEMBERS", "count PAGE", "type hash"],
    "FINDING": ["rank RANK", "COUNT I", "maxlen I"],
    "COUNTING": ["count I"],
    "LIMITING": ["limit I"],
    "WEIGHING": ["weights F F", "WEIGHTS I I", "aggregate min", "AGGREGATE MAX", "aggregate sum", "withscores"],
    "PAGING": ["rev", "limit I I", "limit I I", "withscores", "bylex", "byscore"],
    "RANGING": ["withscores", "WITHSCORES", "rev", "byscore", "limit I I"],
}
"""What each placeholder may stand for. The keys overlap, so commands also meet values of the wrong type."""

TEMPLATES = """
    get S, get K, set S V, set S V, set S I, set K V SETTING?, set S V SETTING SETTING?, setnx S V, setex S SECONDS V,
    psetex S MS V, getset S V, getdel S, getex S GETTING? GETTING?, mget K K K, mset S V S V, msetnx K V K V,
    append S V, strlen S, getrange S I I, substr S I I, setrange S OFFSET V, incr S, decr S, incrby S I, decrby S I,
    del K, del K K K, unlink K, exists K K K, touch K, type K, type H, type Z, type L, rename K K, rename H T,
    renamenx K Z, keys GLOB, expire K SECONDS, expire K SECONDS IF? IF?, pexpire H MS IF?, expireat Z AT IF?,
    pexpireat K AT_MS IF?, ttl K, ttl H, pttl K, pttl Z, expiretime K, pexpiretime K, persist K, hset H M V,
    hset H M I M V, hsetnx H M V, hmset H M V, hget H M, hmget H M M, hgetall H, hdel H M M, hexists H M, hlen H,
    hstrlen H M, hkeys H, hvals H, hincrby H M I, sadd T M M M, srem T M M, smembers T, sismember T M,
    smismember T M M, scard T, sadd one p, spop one, spop one I, zadd Z F M, zadd Z I M I M,
    zadd Z ADDING? ADDING? F M, zadd Z ADDING F M F M, zincrby Z F M, zrem Z M M, zscore Z M, zcard Z, zcount Z B B,
    zrank Z M, zrange Z I I RANGING?, zrange Z B B byscore RANGING? RANGING?, zrevrange Z I I RANGING?,
    zrangebyscore Z B B RANGING? RANGING?, zrevrangebyscore Z B B RANGING? RANGING?, zremrangebyscore Z B B,
    zremrangebyrank Z I I, zrange Z 0 -1 withscores, lpush L V V, rpush L V V V, lpop L I?, rpop L I?, llen L,
    lindex L I, lrange L I I, lrange L 0 -1, ltrim L I I, lpushx L M, rpushx L M M, rpush L M M M M, lset L I M,
    linsert L SIDE M V, lrem L I M, lpos L M FINDING? FINDING? FINDING?, lmove L L END END, rpoplpush L L,
    lmpop N L L END COUNTING?, hscan H CURSOR count 100 SCANNING?, sscan T CURSOR SCANNING? SCANNING?,
    zscan Z CURSOR SCANNING? SCANNING?, smove T T M, sinter T T, sunion T T T, sdiff T T, sinterstore T T T,
    sunionstore T T T, sdiffstore T T T, sintercard N T T LIMITING?, zrevrank Z M, zmscore Z M M, zpopmin Z I?,
    zpopmax Z I?, zmpop N Z Z EXTREME COUNTING?, zunion N Z Z WEIGHING? WEIGHING? withscores,
    zinter N Z Z WEIGHING? WEIGHING? withscores, zinter 2 Z T WEIGHING?, zdiff N Z Z WEIGHING?,
    zunionstore Z N Z T WEIGHING? WEIGHING?, zinterstore Z N Z Z WEIGHING? WEIGHING?, zdiffstore Z N Z T,
    zintercard N Z Z LIMITING?, zrangestore Z Z I I RANGING?, zrangestore Z Z B B byscore RANGING?,
    zadd lex 0 M 0 M 0 M, zrange lex X X bylex PAGING? PAGING?, zrangebylex lex X X PAGING?,
    zrevrangebylex lex X X PAGING?, zlexcount lex X X, zremrangebylex lex X X, zrangestore Z lex X X bylex PAGING?,
    srandmember one, srandmember one SMALL, hset one-field p V, hrandfield one-field SMALL? withvalues?,
    zadd one-score F p, zrandmember one-score SMALL? withscores?, ping, echo V, nonsense V V
""".split(",")
if platform.machine() == "x86_64":  # elsewhere, Redis computes these with another precision
    TEMPLATES += ["incrbyfloat S F", "incrbyfloat n F", "hincrbyfloat H M F"]
CONNECTION_TEMPLATES = ["select 0", "select 1", "select x", "client setname M", "client getname", "unwatch", "multi"]


class RandomCommands:
    def __init__(self, seed):
        self.random = random.Random(seed)
        self._steps = self.random.sample(range(1, 100_000), 50_000)
        self._now = int(time.time())

    def command(self, templates=TEMPLATES):
        """Return a command. One in twelve has a word too few or too many."""
        words = self._expand(self.random.choice(templates))
        match self.random.randrange(24):
            case 0 if len(words) > 1:
                words.pop()
            case 1 if "one" not in words:  # with a second member, SPOP would have a choice
                words.append("extra")
        return [word.encode("latin-1") for word in words]

    def _expand(self, template):
        words = []
        for word in template.split():
            if word.endswith("?") and self.random.random() < 0.4:
                continue
            word = word.removesuffix("?")
            if word in ("SECONDS", "MS", "AT", "AT_MS"):
                words.append(self._time(word))
            elif word.endswith("ING"):
                words += self._expand(self.random.choice(WORDS[word]))
            else:
                words.append(self.random.choice(WORDS.get(word, [word])))
        return words

    def _time(self, unit):
        if self.random.random() < 0.15:
            past_or_too_far = "1" if unit.startswith("AT") else str(2**63 - 1)
            return self.random.choice(["0", "-1", "x", "1.5", str(-(2**63)), past_or_too_far])
        seconds = self._steps.pop() * TTL_STEP_SECONDS + self._now * unit.startswith("AT")
        return str(seconds * 1000 if unit.endswith("MS") else seconds)
