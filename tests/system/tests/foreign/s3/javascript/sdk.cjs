// The AWS SDK for JavaScript with its defaults. This is CommonJS, because only that finds modules through NODE_PATH.

const assert = require("node:assert/strict");
const { randomBytes } = require("node:crypto");
const { Readable } = require("node:stream");
const { test } = require("node:test");
const { GetObjectCommand, PutObjectCommand, S3 } = require("@aws-sdk/client-s3");
const { Upload } = require("@aws-sdk/lib-storage");
const { getSignedUrl } = require("@aws-sdk/s3-request-presigner");

const endpoint = new URL(process.env.AWS_ENDPOINT_URL).origin;
const s3 = new S3({ endpoint });
const Bucket = "by-javascript";

async function assertStored(Key, expected) {
  const { Body } = await s3.getObject({ Bucket, Key });
  assert.ok(Buffer.from(expected).equals(await Body.transformToByteArray()), Key);
}

test("a bucket is made", () => s3.createBucket({ Bucket }));

test("a stream is stored and copied", async () => {
  const bytes = randomBytes(100_000);
  await s3.putObject({ Bucket, Key: "stream", Body: Readable.from([bytes]), ContentLength: bytes.length });
  await s3.copyObject({ Bucket, Key: "<copy&>", CopySource: `${Bucket}/stream` });
  await assertStored("<copy&>", bytes);
});

test("an upload in parts returns its URL", async () => {
  const params = { Bucket, Key: "js/b c?ü", Body: randomBytes(6 << 20) };
  const { Location } = await new Upload({ client: s3, params }).done();
  assert.equal(Location, `${endpoint}/${Bucket}/js/b%20c%3F%C3%BC`);
  await assertStored(params.Key, params.Body);
});

for (const ChecksumAlgorithm of [undefined, "CRC32C", "CRC64NVME", "SHA1", "SHA256"]) {
  test(`presigned URLs work with the checksum ${ChecksumAlgorithm}`, async () => {
    const Key = `presigned ${ChecksumAlgorithm}`;
    const url = await getSignedUrl(s3, new PutObjectCommand({ Bucket, Key, ChecksumAlgorithm }));
    const put = await fetch(url, { method: "PUT", body: "later" });
    assert.equal(put.status, 200, await put.text());
    await assertStored(Key, "later");
    const get = await fetch(await getSignedUrl(s3, new GetObjectCommand({ Bucket, Key })));
    assert.equal(await get.text(), "later");
  });
}

test("all that is listed can be deleted", async () => {
  const { Contents } = await s3.listObjectsV2({ Bucket });
  await Promise.all(Contents.map(({ Key }) => s3.deleteObject({ Bucket, Key })));
  await s3.deleteBucket({ Bucket });
});
