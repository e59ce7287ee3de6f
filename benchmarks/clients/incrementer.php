<?php
// The same as incrementer.py, for phpredis. It connects again after an error, as a PHP program does
// for its next request.

const SERVICE = 'mymaster';
const PAUSE_US = 30_000;

ini_set('display_errors', 'stderr');
[, $kind, $prefix, $addresses] = $argv;
$nodes = explode(',', $addresses);

function primary(array $sentinels): array
{
    foreach ($sentinels as $sentinel) {
        try {
            [$host, $port] = explode(':', $sentinel);
            return (new RedisSentinel($host, (int) $port))->getMasterAddrByName(SERVICE);
        } catch (RedisException $error) {
            // Ask the next one.
        }
    }
    throw $error;
}

function connect(string $kind, array $nodes): Redis|RedisCluster
{
    if ($kind === 'cluster') {
        return new RedisCluster(null, $nodes);
    }
    [$host, $port] = $kind === 'sentinel' ? primary($nodes) : explode(':', $nodes[0]);
    $client = new Redis();
    $client->connect($host, (int) $port);
    return $client;
}

$client = null;
for ($number = 0; ; $number++) {
    $key = "$prefix:0:$number";
    $problem = '';
    $began = hrtime(true) / 1e9;
    try {
        $client ??= connect($kind, $nodes);
        if ($client->incr($key) === false) {
            throw new RedisException($client->getLastError() ?? 'no answer');
        }
    } catch (Exception $error) {
        $client = null;
        $problem = get_class($error) . ': ' . $error->getMessage();
    }
    printf("%.6f %.6f %s %s\n", $began, hrtime(true) / 1e9, $key, $problem);
    usleep(PAUSE_US);
}
