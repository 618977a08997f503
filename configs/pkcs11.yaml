# The configuration of the PKCS #11 module, libtumbler-pkcs11.so. See docs/use/pkcs11.md.
# `tumbler pkcs11 config` writes one for your cluster. The module reads the file that
# $TUMBLER_PKCS11_CONFIG names, or /etc/tumbler-pkcs11.yaml. Relative paths begin in the directory
# of the file.

# GREP11 on each operational node: its API port plus 2. Required.
nodes: [node-1.example.com:8445, node-2.example.com:8445, node-3.example.com:8445]

# The certificate of the cluster's CA: a path, or the PEM text itself. Default: the CAs of this
# machine. The module reads it again for each new connection.
ca: ca.pem

# The file with an API key that has the role KeyOperator. Required. Instead, api_key can have the
# secret itself.
api_key_file: web.key
# Or a workload signs in with a JWT, and has no API key. The module reads the file for each sign-in.
# sign_in_rule: web
# token_file: /var/run/secrets/tumbler/token

# Other API keys for the time in which the user or the security officer is logged in. Default: the
# API key above. The security officer needs the role KeystoreOperator. Most applications need no
# security officer.
user: {api_key_file: user.key}
so: {api_key_file: so.key}

# The tokens that the application sees, in the order of their slots. Default: all for which the API
# key has a role.
tokens: [web]

# How long a call tries the nodes before it returns CKR_DEVICE_ERROR.
timeout: 30s

# Which errors the module explains on standard error: problems (those that the application has not
# caused), all, or off.
log: problems
