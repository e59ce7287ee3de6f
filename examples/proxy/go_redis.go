package main

import (
	"context"
	"fmt"
	"log"
	"time"

	"github.com/redis/go-redis/v9"
)

func main() {
	client := redis.NewClient(&redis.Options{Addr: "127.0.0.1:6379", ReadTimeout: 35 * time.Second})
	visits, err := client.Incr(context.Background(), "visits").Result()
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(visits)
}
