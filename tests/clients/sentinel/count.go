// Increments a counter through Sentinel discovery. See run.py.
package main

import (
	"context"
	"fmt"
	"os"
	"time"

	"github.com/redis/go-redis/v9"
)

func main() {
	options := redis.FailoverOptions{MasterName: "mymaster"}
	for _, port := range os.Args[1:] {
		options.SentinelAddrs = append(options.SentinelAddrs, "127.0.0.1:"+port)
	}
	store := redis.NewFailoverClient(&options)
	for range time.Tick(50 * time.Millisecond) {
		if count, err := store.Incr(context.Background(), "go").Result(); err == nil {
			fmt.Println(count)
		}
	}
}
