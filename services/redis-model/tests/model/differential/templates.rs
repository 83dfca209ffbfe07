//! The commands to generate, one template a line.
//!
//! A word in capitals is a placeholder; see `Generator::expand`. `a|b` is a choice. `[a,b]` is an optional group of words, and
//! `{a,b}` is a group that occurs once, a few times, or often enough to make a collection large. A template that starts with `!`
//! is never broken, because that could block or make the state undefined.

pub const GROUPS: [&str; 10] = [
    STRINGS,
    BITS,
    KEYS,
    HASHES,
    SETS,
    LISTS,
    SORTED_SETS,
    STREAMS,
    CONSUMER_GROUPS,
    GEO,
];

const STRINGS: &str = "set STRING VALUE
    set STRING VALUE [nx|xx] [get] [ex|px|exat|pxat,TIME] [keepttl]
    set STRING INT|FLOAT
    setnx STRING VALUE
    setex STRING TIME VALUE
    psetex STRING TIME VALUE
    get STRING
    getset STRING VALUE
    getdel STRING
    getex STRING [ex|px|exat|pxat,TIME] [persist]
    mget {STRING}
    mset {STRING,VALUE}
    msetnx STRING VALUE [STRING,VALUE]
    append STRING VALUE
    strlen STRING
    getrange STRING OFFSET|INDEX OFFSET|INDEX
    substr STRING INDEX INDEX
    setrange STRING OFFSET VALUE
    incr STRING
    decr STRING
    incrby STRING INT
    decrby STRING INT
    incrbyfloat STRING FLOAT
    !lcs k:a k:b [len] [idx] [minmatchlen,COUNT] [withmatchlen]
    !mset k:a MEMBER|ohmytext|abcabc k:b MEMBER|mynewtext|cabbac";

// A sketch's bytes can differ, so HyperLogLog has keys of its own. `PFCOUNT` gets several, because Redis writes a single key.
const BITS: &str = "setbit STRING BIT 0|1
    getbit STRING BIT
    bitcount STRING [OFFSET|INDEX,OFFSET|INDEX] [bit|byte]
    bitpos STRING 0|1 [OFFSET|INDEX] [BIT|INDEX] [bit|byte]
    bitop and|or|xor|not STRING STRING [STRING]
    bitfield STRING [overflow,wrap|sat|fail] set|incrby FIELD BIT|#2 INT [get,FIELD,BIT] [incrby,FIELD,BIT,INT]
    bitfield_ro STRING [get,FIELD,BIT|#1] [set,u8,0,1]
    !pfadd k:sketch0|k:sketch1 [MEMBER] [VALUE]
    !pfadd k:sketch0|k:sketch1 {MEMBER}
    !pfcount k:sketch0|k:sketch1 k:sketch1|k:sketch2|KEY
    !pfmerge k:sketch1|k:sketch2 [k:sketch0] [KEY]";

const KEYS: &str = "del KEY [KEY]
    unlink KEY
    exists {KEY}
    touch KEY KEY
    type KEY
    expire KEY TIME [nx|xx]
    pexpire KEY TIME [nx|xx]
    expireat KEY 1|4000000000|4100000000 [nx|xx|gt|lt] [xx|gt]
    pexpireat KEY 1|4000000000000|4100000000499 [nx|xx|gt|lt]
    ttl KEY
    pttl KEY
    expiretime KEY
    pexpiretime KEY
    persist KEY
    rename KEY KEY
    renamenx KEY KEY
    copy KEY KEY [db,DB] [replace]
    move KEY DB
    object encoding|refcount|idletime|freq KEY
    memory usage HASH|LIST|ZSET [samples,INDEX]
    dump KEY
    !restore KEY 0|0|-1|x|4000000000000 PAYLOAD|PAYLOAD|MEMBER [replace] [absttl] [idletime,INDEX] [freq,INDEX|256]
    keys PATTERN
    dbsize
    randomkey
    scan 0 count 1000 [match,PATTERN] [type,string|hash|zset|List|none]
    select DB
    sort LIST|SET|ZSET [limit,INDEX,INDEX] [asc|desc] [alpha] [get,#] [get,k:string*|k:hash*->a] [store,LIST]
    !sort_ro k:names by nosort [limit,COUNT,INDEX] [desc]
    !sort_ro LIST|SET by k:string*|k:hash*->1 [desc]
    ping [VALUE]
    echo VALUE
    unwatch
    flushdb now
    flushall sync now";

const HASHES: &str = "hset HASH {MEMBER,VALUE}
    hset HASH MEMBER INT|FLOAT
    hmset HASH {MEMBER,VALUE}
    hsetnx HASH MEMBER VALUE
    hget HASH MEMBER
    hmget HASH {MEMBER}
    hdel HASH {MEMBER}
    hexists HASH MEMBER
    hlen HASH
    hstrlen HASH MEMBER
    hgetall HASH
    hkeys HASH
    hvals HASH
    hincrby HASH MEMBER INT
    hincrbyfloat HASH MEMBER FLOAT
    hrandfield HASH [INDEX] [withvalues]
    hscan HASH 0 count 5000 [match,PATTERN]";

const SETS: &str = "sadd SET {MEMBER}
    sadd SET {COUNT}
    srem SET {MEMBER}
    sismember SET MEMBER
    smismember SET {MEMBER}
    smembers SET
    scard SET
    smove SET SET MEMBER
    spop SET 0|-1|10000000
    srandmember SET [INDEX]
    sunion SET [SET] [SET]
    sinter SET [SET] [SET]
    sdiff SET [SET] [SET]
    sunionstore SET SET [SET]
    sinterstore SET SET [SET]
    sdiffstore SET SET [SET]
    sintercard 2 SET SET [limit,COUNT]
    sscan SET 0 count 5000 [match,PATTERN]";

const LISTS: &str = "lpush LIST {MEMBER}
    rpush LIST {MEMBER}
    rpush LIST {COUNT}
    lpushx LIST {MEMBER}
    rpushx LIST VALUE
    lpop LIST [COUNT]
    rpop LIST [COUNT]
    llen LIST
    lrange LIST INDEX INDEX
    lrange LIST 0 -1
    lindex LIST INDEX
    lset LIST INDEX VALUE
    ltrim LIST INDEX INDEX
    linsert LIST before|after MEMBER VALUE
    lrem LIST INDEX MEMBER
    lpos LIST MEMBER [rank,INDEX] [count,COUNT] [maxlen,COUNT]
    lmove LIST LIST left|right left|right
    rpoplpush LIST LIST
    lmpop 2 LIST LIST left|right [count,COUNT]
    !blpop LIST [LIST] TIMEOUT
    !brpop LIST [LIST] TIMEOUT
    !blmove LIST LIST left|right|up left|right TIMEOUT
    !brpoplpush LIST LIST TIMEOUT
    !blmpop TIMEOUT 2 LIST LIST left|right [count,COUNT]";

// Redis finds a range of names only if the names are in order, so those commands have keys of their own. The scores of `k:names`
// are equal, and those of `k:events` rise with the names.
const SORTED_SETS: &str = "zadd ZSET {FLOAT,MEMBER}
    zadd ZSET [nx|xx] [gt|lt] [ch] [incr] FLOAT MEMBER [FLOAT,MEMBER]
    zincrby ZSET FLOAT MEMBER
    zrem ZSET {MEMBER}
    zcard ZSET
    zscore ZSET MEMBER
    zmscore ZSET {MEMBER}
    zrank ZSET MEMBER
    zrevrank ZSET MEMBER
    zcount ZSET SCORE SCORE
    zrange ZSET INDEX INDEX [rev] [withscores] [limit,0,INDEX]
    zrange ZSET 0 -1 withscores
    zrange ZSET SCORE SCORE byscore [rev] [limit,INDEX,INDEX] [withscores]
    zrevrange ZSET INDEX INDEX [withscores]
    zrangebyscore ZSET SCORE SCORE [withscores] [limit,INDEX,INDEX]
    zrevrangebyscore ZSET SCORE SCORE [withscores] [limit,INDEX,INDEX]
    zrangestore ZSET ZSET INDEX INDEX [byscore] [rev] [limit,COUNT,INDEX]
    zremrangebyrank ZSET INDEX INDEX
    zremrangebyscore ZSET SCORE SCORE
    zpopmin ZSET [COUNT]
    zpopmax ZSET [COUNT]
    zmpop 2 ZSET ZSET min|max [count,COUNT]
    zrandmember ZSET [INDEX] [withscores]
    zunion 2 ZSET ZSET|SET [weights,FLOAT,FLOAT] [aggregate,sum|min|max] [withscores]
    zinter 2 ZSET ZSET|SET [weights,FLOAT,FLOAT] [aggregate,sum|min|max] [withscores]
    zdiff 2 ZSET ZSET|SET [withscores]
    zunionstore ZSET 2 ZSET ZSET|SET [weights,FLOAT,FLOAT] [aggregate,sum|min|max]
    zinterstore ZSET 2 ZSET ZSET|SET [aggregate,sum|min|max]
    zdiffstore ZSET 2 ZSET ZSET|SET
    zintercard 2 ZSET ZSET|SET [limit,COUNT]
    zscan ZSET 0 count 5000 [match,PATTERN]
    !bzpopmin ZSET [ZSET] TIMEOUT
    !bzpopmax ZSET [ZSET] TIMEOUT
    !bzmpop TIMEOUT 1 ZSET min|max [count,COUNT]
    !zadd k:names {0,MEMBER}
    !zadd k:events {EVENT_SCORE,EVENT}
    !zrange k:names|k:events NAME NAME bylex [rev] [limit,INDEX,INDEX] [withscores]
    !zrangestore ZSET k:names|k:events NAME NAME bylex [rev] [limit,INDEX,INDEX]
    !zrangebylex k:names|k:events NAME NAME [limit,INDEX,INDEX]
    !zrevrangebylex k:names|k:events NAME NAME [limit,INDEX,INDEX]
    !zlexcount k:names|k:events NAME NAME
    !zremrangebylex k:names|k:events NAME NAME";

// What `~` removes depends on how a stream is stored, so it removes nothing here. `trimming` compares that.
const STREAMS: &str = "xadd STREAM NEW MEMBER VALUE
    xadd STREAM NEW {MEMBER,VALUE}
    xadd STREAM [nomkstream] [maxlen,=,COUNT] NEW|ID MEMBER VALUE
    xadd STREAM minid ID NEW MEMBER VALUE
    !xadd STREAM maxlen ~ 100000 [limit,COUNT] NEW MEMBER VALUE
    xlen STREAM
    xrange STREAM BOUND BOUND [count,INDEX]
    xrange STREAM - +
    xrevrange STREAM BOUND BOUND [count,INDEX]
    xdel STREAM {ID}
    xtrim STREAM maxlen [=] COUNT [limit,COUNT]
    xtrim STREAM minid ID
    xsetid STREAM ID|NEW [entriesadded,COUNT|1000] [maxdeletedid,ID]
    xread [count,INDEX] streams STREAM ID|$|0
    xread streams STREAM STREAM ID ID|>
    !xread block 1|-1|x streams STREAM ID|$
    xinfo stream STREAM [full] [count,INDEX]";

const CONSUMER_GROUPS: &str = "xadd STREAM NEW MEMBER VALUE
    xadd STREAM NEW MEMBER COUNT
    xgroup create STREAM GROUP 0|$|ID [mkstream] [entriesread,INDEX]
    xgroup create STREAM GROUP 0 mkstream
    xgroup setid STREAM GROUP 0|$|ID [entriesread,INDEX]
    xgroup destroy STREAM GROUP|none|other
    xgroup createconsumer STREAM GROUP CONSUMER
    xgroup delconsumer STREAM GROUP CONSUMER
    xreadgroup group GROUP CONSUMER [count,COUNT] [noack] streams STREAM >
    xreadgroup group GROUP CONSUMER [count,COUNT] streams STREAM >|0|ID
    xreadgroup group GROUP CONSUMER streams STREAM STREAM >|0 >|$
    !xreadgroup group GROUP CONSUMER block 1 streams STREAM >
    xack STREAM GROUP {ID}
    xpending STREAM GROUP
    xpending STREAM GROUP [idle,IDLE] BOUND BOUND INDEX [CONSUMER]
    xclaim STREAM GROUP CONSUMER IDLE {ID} [retrycount,INDEX] [force] [justid] [lastid,ID] [idle,0]
    xautoclaim STREAM GROUP CONSUMER IDLE BOUND [count,COUNT] [justid]
    xinfo groups STREAM
    xinfo consumers STREAM GROUP
    xinfo stream STREAM full";

// Geo commands have keys of their own, because members at the same place have no defined order. Stored distances can differ in
// their last bits, so only their order is read.
const GEO: &str = "geoadd PLACES {LONGITUDE,LATITUDE,MEMBER}
    geoadd PLACES [nx|xx] [ch] [xx] LONGITUDE LATITUDE MEMBER
    !geoadd k:edges 180|-180|0|180.1 85.05112878|-85.05112878|0|-86 MEMBER
    geopos PLACES|k:edges {MEMBER}
    geohash PLACES|k:edges [MEMBER] [MEMBER]
    geodist PLACES MEMBER MEMBER [UNIT]
    georadius PLACES LONGITUDE LATITUDE DISTANCE UNIT [withdist] [withcoord] [withhash] [count,COUNT] [asc|desc]
    georadius_ro PLACES LONGITUDE LATITUDE DISTANCE UNIT [withdist] [store,k:places1] [any]
    !georadius PLACES LONGITUDE LATITUDE DISTANCE UNIT [count,COUNT] [withhash] store k:places1
    !georadiusbymember PLACES MEMBER DISTANCE UNIT [desc] [count,COUNT] storedist k:distances
    georadiusbymember PLACES MEMBER DISTANCE UNIT [withdist] [asc|desc]
    georadiusbymember_ro PLACES MEMBER DISTANCE UNIT [withcoord] [count,COUNT]
    geosearch PLACES fromlonlat LONGITUDE LATITUDE bybox DISTANCE DISTANCE UNIT [asc|desc] [count,COUNT] [withdist]
    geosearch PLACES frommember MEMBER byradius DISTANCE UNIT [count,COUNT,any] [withcoord] [withhash]
    geosearch PLACES [frommember,MEMBER] [fromlonlat,LONGITUDE,LATITUDE] [byradius,DISTANCE,UNIT] [bybox,9,9,km] asc withdist
    geosearchstore k:places1 PLACES fromlonlat LONGITUDE LATITUDE byradius DISTANCE UNIT [count,COUNT] [withdist]
    !geosearchstore k:distances PLACES frommember MEMBER bybox DISTANCE DISTANCE UNIT storedist
    !zrange k:distances 0 -1
    !zrange PLACES|k:edges 0 -1 withscores";
