// Tests typical uses of redigo. Usage: smoke PORT
package main

import (
	"fmt"
	"os"
	"reflect"

	"github.com/gomodule/redigo/redis"
)

func same(found interface{}, err error, expected interface{}) {
	if err != nil || !reflect.DeepEqual(found, expected) {
		panic(fmt.Sprintf("%#v, %v instead of %#v", found, err, expected))
	}
}

func main() {
	address := "127.0.0.1:" + os.Args[1]
	pool := &redis.Pool{MaxIdle: 3, Dial: func() (redis.Conn, error) { return redis.Dial("tcp", address) }}
	store := pool.Get()
	defer store.Close()
	store.Do("FLUSHALL")

	text, err := redis.String(store.Do("SET", "page", "text", "EX", 100, "NX"))
	same(text, err, "OK")
	reply, err := store.Do("SET", "page", "other", "NX")
	same(reply, err, nil)

	store.Send("MULTI")
	store.Send("INCR", "n")
	store.Send("APPEND", "page", "!")
	numbers, err := redis.Int64s(store.Do("EXEC"))
	same(numbers, err, []int64{1, 5})

	// The source of a script is sent only if the server has not cached it yet.
	limit := redis.NewScript(1, `
		local count = redis.call('INCR', KEYS[1])
		if count == 1 then redis.call('EXPIRE', KEYS[1], ARGV[1]) end
		return count`)
	for expected := 1; expected <= 3; expected++ {
		count, err := redis.Int(limit.Do(store, "visits", 60))
		same(count, err, expected)
	}
	parts, err := redis.Values(store.Do("SCAN", 0, "MATCH", "v*", "COUNT", 1000))
	keys, err := redis.Strings(parts[1], err)
	same(keys, err, []string{"visits"})
	fmt.Println("passed")
}
