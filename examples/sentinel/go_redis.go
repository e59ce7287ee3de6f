package main

import (
	"context"
	"log"
	"time"

	"github.com/redis/go-redis/v9"
)

func main() {
	client := redis.NewFailoverClient(&redis.FailoverOptions{
		MasterName:    "mymaster",
		SentinelAddrs: []string{"10.0.0.1:6379", "10.0.0.2:6379", "10.0.0.3:6379"},
		DialTimeout:   time.Second,
		ReadTimeout:   10 * time.Second,
	})
	if err := client.Incr(context.Background(), "visits").Err(); err != nil {
		log.Fatal(err)
	}
}
