// The same as shop.py, for go-redis 9. With the argument "version", it prints the library's.
package main

import (
	"context"
	"fmt"
	"os"
	"strings"
	"syscall"
	"time"
	"unsafe"

	"github.com/redis/go-redis/v9"
)

const pause = 100 * time.Millisecond

// now reads Linux's monotonic clock, whose value the package time does not reveal.
func now() float64 {
	const clockMonotonic = 1
	var spec syscall.Timespec
	syscall.Syscall(syscall.SYS_CLOCK_GETTIME, clockMonotonic, uintptr(unsafe.Pointer(&spec)), 0)
	return float64(spec.Nano()) / 1e9
}

func report(key string, call func() error) {
	began, problem := now(), ""
	if err := call(); err != nil {
		problem = strings.ReplaceAll(err.Error(), "\n", " ")
	}
	fmt.Printf("%.6f %.6f %s %s\n", began, now(), key, problem)
}

func main() {
	if os.Args[1] == "version" {
		fmt.Print(redis.Version())
		return
	}
	settings, workload, prefix, address := os.Args[2], os.Args[3], os.Args[4], os.Args[5]
	options := &redis.Options{Addr: address}
	if settings == "patient" {
		options = &redis.Options{Addr: address, ReadTimeout: 35 * time.Second}
	}
	client, ctx := redis.NewClient(options), context.Background()
	for number := 0; ; number++ {
		key := fmt.Sprintf("%s:%d", prefix, number)
		if workload == "pay" {
			for _, state := range []string{"unpaid", "paid"} {
				report(key+"="+state, func() error { return client.Set(ctx, key, state, 0).Err() })
			}
		} else {
			report(key, func() error { return client.Incr(ctx, key).Err() })
		}
		time.Sleep(pause)
	}
}
