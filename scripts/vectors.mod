// Modules that tests only read as files: test vectors, and lists of the numbers of PKCS #11. Nothing compiles them: Wycheproof would embed 100 MB.
module tumbler

go 1.26.4

require (
	github.com/IBM-Cloud/hpcs-grep11-go v1.2.2
	github.com/c2sp/wycheproof v0.0.0-20260902155932-3fa63dd0344a
	github.com/miekg/pkcs11 v1.1.2
)
