<?php
// The same as shop.py, for phpredis. Each call has a connection of its own, as a web request has.

const PAUSE_US = 100_000;

ini_set('display_errors', 'stderr');
[, , , $workload, $prefix, $address] = $argv;

function report(string $key, string $address, callable $call): void
{
    [$host, $port] = explode(':', $address);
    $problem = '';
    $began = hrtime(true) / 1e9;
    try {
        $client = new Redis();
        $client->connect($host, (int) $port);
        if ($call($client) === false) {
            throw new RedisException($client->getLastError() ?? 'no answer');
        }
    } catch (Exception $error) {
        $problem = get_class($error) . ': ' . $error->getMessage();
    }
    printf("%.6f %.6f %s %s\n", $began, hrtime(true) / 1e9, $key, $problem);
}

for ($number = 0; ; $number++) {
    $key = "$prefix:$number";
    if ($workload === 'pay') {
        foreach (['unpaid', 'paid'] as $state) {
            report("$key=$state", $address, fn ($client) => $client->set($key, $state));
        }
    } else {
        report($key, $address, fn ($client) => $client->incr($key));
    }
    usleep(PAUSE_US);
}
