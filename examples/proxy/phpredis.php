<?php
$client = new Redis();
$client->connect('127.0.0.1', 6379);
echo $client->incr('visits'), "\n";
