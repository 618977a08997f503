// Calls the methods of node-vault. Those for transit know only the mount transit/.
const assert = require("node:assert");
const vault = require("node-vault")({ noCustomHTTPVerbs: false });
const name = process.env.MOUNT;

async function main() {
	assert.equal((await vault.status()).sealed, false);
	assert.equal((await vault.initialized()).initialized, true);
	await vault.mount({ mount_point: name, type: "transit" });
	assert.equal((await vault.mounts())[name + "/"].type, "transit");

	await vault.transitCreateKey({ name, type: "aes256-gcm96" });
	assert.equal((await vault.transitReadKey({ name })).data.latest_version, 1);
	assert.ok((await vault.transitListKeys()).data.keys.includes(name));
	const old = (await vault.encryptData({ name, plaintext: "YQ==" })).data.ciphertext;
	await vault.write(`transit/keys/${name}/rotate`, {});
	const { ciphertext } = (await vault.rewrapData({ name, ciphertext: old })).data;
	assert.match(ciphertext, /^vault:v2:/);
	assert.equal((await vault.decryptData({ name, ciphertext })).data.plaintext, "YQ==");
	await vault.write(`transit/keys/${name}/config`, { deletion_allowed: true });
	await vault.transitDeleteKey({ name });
	await assert.rejects(vault.transitReadKey({ name }), (error) => error.response.statusCode === 404);
	await vault.unmount({ mount_point: name });
}

main().catch((error) => {
	console.error(error);
	process.exitCode = 1;
});
