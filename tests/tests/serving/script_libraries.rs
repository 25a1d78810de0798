//! The libraries of scripts do what those of Redis do.

use gridkv_core::resp::Value;
use gridkv_tests::client::Client;
use gridkv_tests::node::{Node, SHAPES, builder};
use gridkv_tests::redis::Redis;

/// Scripts whose replies are the same.
const SAME: [&str; 31] = [
    "return cjson.encode({a=1})",
    "return cjson.encode({1,2,3.5,'x/y',true,cjson.null})",
    "return cjson.encode({}) .. cjson.encode({[1]=1,[3]=3}) .. cjson.encode({[7]={b={}}})",
    "return cjson.encode('caf\\195\\169 \\n\\\" \\\\ \\127\\0')",
    "return cjson.encode(123456789) .. cjson.encode(-0.25)",
    "local t = cjson.decode('{\"a\":[1,2,{\"b\":null}],\"c\":\"d\\\\u00e9\",\"e\":1e3,\"f\":false}') \
     return {t.a[1], #t.a, tostring(t.a[3].b == cjson.null), t.c, t.e, tostring(t.f)}",
    "return {cjson.decode('[]'), cjson.decode('\"x\"'), cjson.decode('[[1],[2,[3]]]')}",
    "return cmsgpack.pack({1,2,3})",
    "return cmsgpack.pack({a=1})",
    "return cmsgpack.pack(1,'x',true,nil,0.5,0.1,-1,300,{},{{1},{2}})",
    "local a,b,c = cmsgpack.unpack(cmsgpack.pack(1,'x',{5,6})) return {a,b,c}",
    "return {cmsgpack.unpack('\\147\\1\\2\\3')}",
    "return {bit.band(0xff,0x0f), bit.bor(1,2), bit.bxor(7,2), bit.bnot(0), bit.lshift(1,31)}",
    "return {bit.rshift(-1,28), bit.arshift(-256,4), bit.rol(0x12345678,8), bit.lshift(1,33)}",
    "return {bit.ror(0x12345678,8), bit.bswap(0x12345678), bit.tobit(0xffffffff)}",
    "return {bit.tohex(255), bit.tohex(255,-4), bit.tohex(-1,2)}",
    "return struct.pack('>HI', 1, 2)",
    "return struct.pack('<lhb', 1, 2, 3)",
    "return struct.pack('sc0', 'ab', 'cd')",
    "return {struct.unpack('>HI', struct.pack('>HI', 1, 2))}",
    "return {struct.unpack('bc0', '\\3abcd')}",
    "return {struct.unpack('s', 'ab\\0cd')}",
    "return {struct.unpack('<I2>I2', '\\1\\0\\0\\1')}",
    "return {struct.unpack('b', 'abc', 3)}",
    "return struct.size('bhil')",
    "return struct.pack('i2i4', 5, 6)",
    "return struct.pack('c3', 'abc')",
    "return struct.pack('>d', 1.5)",
    "return struct.pack('!4bi', 1, 2)",
    "return struct.pack('bxb', 1, 2)",
    "#!lua flags=no-writes\nreturn redis.call('GET', KEYS[1])",
];

/// Scripts that fail on both.
const WRONG: [&str; 14] = [
    "return cjson.encode({[100]=1})",
    "return cjson.encode(function() end)",
    "return cjson.encode({[true]=1})",
    "return cjson.encode(1/0)",
    "local t = {} t[1] = t return cjson.encode(t)",
    "return cjson.decode('[1,2')",
    "return cjson.decode(string.rep('[', 5000))",
    "return cmsgpack.unpack('\\147\\1')",
    "return struct.unpack('I', 'a')",
    "return struct.size('s')",
    "#!lua flags=no-writes\nreturn redis.call('SET', KEYS[1], 'x')",
    "#!lua flags=foo\nreturn 1",
    "#!js\nreturn 1",
    "#!lua",
];

#[test]
fn script_libraries_agree_with_those_of_redis() {
    let (node, redis) = (Node::open(builder(SHAPES[0])), Redis::start());
    let mut client = node.connect();
    let mut other = redis.as_ref().map(|redis| Client::connect(redis.address));
    for (scripts, are_wrong) in [(&SAME[..], false), (&WRONG[..], true)] {
        for script in scripts {
            let call = ["EVAL", script, "1", "k"];
            let reply = client.call(&call);
            let is_wrong = matches!(reply, Value::Error(_));
            assert_eq!(is_wrong, are_wrong, "{script}: {reply:?}");
            let Some(other) = other.as_mut().map(|other| other.call(&call)) else { continue };
            if are_wrong {
                assert!(matches!(other, Value::Error(_)), "{script}: Redis says {other:?}");
            } else {
                assert_eq!(reply, other, "{script}");
            }
        }
    }
    // What one script changes is not there for the next one.
    let changed = client.call(&["EVAL", "cjson.encode = nil return 1", "0"]);
    assert!(matches!(changed, Value::Error(_)), "{changed:?}");
    node.stop();
}
