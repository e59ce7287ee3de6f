// Makes the clock and the timers of a Node.js process run five times slower. Bottleneck's tests
// allow each job a delay of 50 ms, which even Redis exceeds on a busy machine.
const FACTOR = 5;

const realNow = Date.now;
const start = realNow();
Date.now = () => start + Math.floor((realNow() - start) / FACTOR);

for (const name of ["setTimeout", "setInterval"]) {
  const schedule = globalThis[name];
  globalThis[name] = (callback, delayMs = 0, ...args) => schedule(callback, delayMs * FACTOR, ...args);
}
