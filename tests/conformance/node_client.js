// Lets node_client_test.go call the published Node.js client: POST /OPERATION with the parameters
// in JSON. The first line of the output has the port and the operations.
const { randomUUID } = require('node:crypto');
const { createServer } = require('node:http');
const { json } = require('node:stream/consumers');
const KeyProtect = require('@ibm-cloud/ibm-key-protect/ibm-key-protect-api/v2');
const { IamAuthenticator } = require('@ibm-cloud/ibm-key-protect/auth');

const { TUMBLER_URL: url, TUMBLER_API_KEY: apikey, TUMBLER_INSTANCE: bluemixInstance } = process.env;
const client = new KeyProtect({ authenticator: new IamAuthenticator({ apikey, url }), serviceUrl: url });
client.enableRetries({ retryInterval: 1 });

const server = createServer(async (request, response) => {
	try {
		const { headers, result } = await client[request.url.slice(1)]({ bluemixInstance, correlationId: randomUUID(), ...(await json(request)) });
		// restoreKey gives a stream.
		response.end(JSON.stringify({ headers, ...(result?.pipe ? await json(result) : result) }));
	} catch (error) {
		response.writeHead(500).end(`${error.status} ${error.message} ${error.body}`);
	}
});
server.keepAliveTimeout = 0;
server.listen(0, '127.0.0.1', () => {
	console.log(JSON.stringify({ port: server.address().port, operations: Object.keys(KeyProtect.prototype).filter((name) => name !== 'constructor') }));
});
