<?php
function connect(array $hosts): Redis
{
    foreach ($hosts as $host) {
        try {
            [$master, $port] = (new RedisSentinel($host, 6379, 1.0))->getMasterAddrByName('mymaster');
            $client = new Redis();
            $client->connect($master, (int) $port, 1.0, null, 0, 10.0);
            return $client;
        } catch (RedisException $error) {
            // Ask the next node.
        }
    }
    throw $error;
}

connect(['10.0.0.1', '10.0.0.2', '10.0.0.3'])->incr('visits');
