// Increments a counter through Sentinel discovery. See run.py.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/redis/go-redis/v9"
)

func main() {
	store := redis.NewFailoverClient(&redis.FailoverOptions{MasterName: "mymaster", SentinelAddrs: os.Args[1:]})
	for range time.Tick(50 * time.Millisecond) {
		if count, err := store.Incr(context.Background(), "go").Result(); err != nil {
			log.Println(err)
		} else {
			fmt.Println(count)
		}
	}
}
