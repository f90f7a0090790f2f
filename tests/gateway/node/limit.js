// Makes 200 concurrent requests against a limit of 150, and prints what ioredis saw. The argument is a gateway's port.
const Redis = require("ioredis");
const { RateLimiterRedis, RateLimiterRes } = require("rate-limiter-flexible");

async function main() {
  const redis = new Redis(Number(process.argv[2]), "127.0.0.1");
  const limiter = new RateLimiterRedis({ storeClient: redis, points: 150, duration: 3600 });
  const results = await Promise.allSettled(Array.from({ length: 200 }, () => limiter.consume("ada")));
  console.log(JSON.stringify({
    admitted: results.filter((result) => result.status === "fulfilled").length,
    refused: results.filter((result) => result.reason instanceof RateLimiterRes).length,
    multi: await redis.multi().hset("user", "name", "Ada").hgetall("user").exec(),
  }));
  await redis.quit();
}

main();
