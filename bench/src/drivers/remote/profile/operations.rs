//! The operations that stand in for the commands of a sampled server.
//!
//! Command statistics have no arguments, so the templates assume one key and one element per
//! command, and 100 elements per range. They write existing members, so that sizes stay as sampled.

/// Commands on strings and their operation, which is built in unless it has a template.
pub(super) const STRING_OPERATIONS: [(&str, &str, &str); 3] = [
    ("get mget getex getrange strlen", "get", ""),
    ("set setex psetex setnx mset msetnx getset setrange append", "set", ""),
    ("incr incrby decr decrby incrbyfloat", "counter", "INCR counter:{key}"),
];

/// Commands on keys of any type, the built-in operation for strings if there is one, and a template
/// in which `KEY` stands for the placeholder of the most common type.
pub(super) const KEY_OPERATIONS: [(&str, &str, &str); 4] = [
    ("del unlink getdel", "del", "DEL KEY"),
    ("exists type", "exists", "EXISTS KEY"),
    ("expire pexpire expireat pexpireat persist", "expire", "EXPIRE KEY 86400"),
    ("ttl pttl", "ttl", "TTL KEY"),
];

/// Commands on collections and their template. The first command names the operation.
pub(super) const COLLECTION_OPERATIONS: [(&str, &str); 37] = [
    ("hget hmget hstrlen", "HGET {hash} {member}"),
    ("hexists", "HEXISTS {hash} {member}"),
    ("hgetall", "HGETALL {hash}"),
    ("hkeys", "HKEYS {hash}"),
    ("hvals", "HVALS {hash}"),
    ("hlen", "HLEN {hash}"),
    ("hset hmset hsetnx", "HSET {hash} {member} {value}"),
    ("hincrby hincrbyfloat", "HINCRBY {hash} counter 1"),
    ("hdel", "HDEL {hash} {member}"),
    ("sismember smismember", "SISMEMBER {set} {member}"),
    ("smembers", "SMEMBERS {set}"),
    ("srandmember", "SRANDMEMBER {set}"),
    ("scard", "SCARD {set}"),
    ("sadd", "SADD {set} {member}"),
    ("srem", "SREM {set} {member}"),
    ("zscore zmscore", "ZSCORE {zset} {member}"),
    ("zrank zrevrank", "ZRANK {zset} {member}"),
    ("zrange", "ZRANGE {zset} 0 99"),
    ("zrevrange", "ZREVRANGE {zset} 0 99"),
    ("zrangebyscore", "ZRANGEBYSCORE {zset} -inf +inf LIMIT 0 100"),
    ("zrevrangebyscore", "ZREVRANGEBYSCORE {zset} +inf -inf LIMIT 0 100"),
    ("zcard", "ZCARD {zset}"),
    ("zcount", "ZCOUNT {zset} 0 99"),
    ("zadd", "ZADD {zset} {rand:0-1000000} {member}"),
    ("zincrby", "ZINCRBY {zset} {rand:1-100} {member}"),
    ("zrem", "ZREM {zset} {member}"),
    ("lrange", "LRANGE {list} 0 99"),
    ("lindex", "LINDEX {list} 0"),
    ("llen", "LLEN {list}"),
    ("lpush lpushx", "LPUSH {list} {value}"),
    ("rpush rpushx", "RPUSH {list} {value}"),
    ("lpop", "LPOP {list}"),
    ("rpop", "RPOP {list}"),
    ("xadd", "XADD {stream} * data {value}"),
    ("xrange", "XRANGE {stream} - + COUNT 100"),
    ("xrevrange", "XREVRANGE {stream} + - COUNT 100"),
    ("xlen", "XLEN {stream}"),
];

/// Commands that usually have several keys or elements.
pub(super) const BATCH_COMMANDS: &str = "mget mset msetnx hmget hmset smismember zmscore";
