// This program makes the calls that only C can make: it uses the 3.0 interface, asks for sizes, gives buffers that are too small, and forks twice while it has
// open sessions. $MODULE is the library, and $PIN the PIN of its only token.

#include <dlfcn.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>
#include <unistd.h>

#include "pkcs11go.h"

#define CHECK(holds) ((holds) ? (void)0 : fail(__LINE__, #holds, 0))
#define GIVES(want, call) do { CK_RV got = (call); if (got != (want)) fail(__LINE__, #call, got); } while (0)
#define OK(call) GIVES(CKR_OK, call)

static void fail(int line, const char *what, CK_RV code) {
	printf("line %d: %s: %#lx\n", line, what, code);
	exit(1);
}

// The headers are those of version 2.40. These types have the beginning of what 3.0 adds.
typedef struct { char *name; void *functions; CK_FLAGS flags; } interface;
typedef struct {
	CK_FUNCTION_LIST version_2;
	CK_RV (*C_GetInterfaceList)(interface *, CK_ULONG *);
	CK_RV (*C_GetInterface)(char *, CK_VERSION *, interface **, CK_FLAGS);
	CK_RV (*C_LoginUser)(CK_SESSION_HANDLE, CK_USER_TYPE, char *, CK_ULONG, char *, CK_ULONG);
	CK_RV (*C_SessionCancel)(CK_SESSION_HANDLE, CK_FLAGS);
	CK_RV (*messages[20])(void);
} function_list_3;

static function_list_3 *p3;
static CK_FUNCTION_LIST *p;
static CK_BYTE data[48] = "data", iv[16];
static CK_MECHANISM cbc = {CKM_AES_CBC, iv, sizeof iv}, cmac = {CKM_AES_CMAC};

static void load(void) {
	void *library = dlopen(getenv("MODULE"), RTLD_NOW);
	CHECK(library);
	CK_RV (*get)(char *, CK_VERSION *, interface **, CK_FLAGS) = dlsym(library, "C_GetInterface");
	interface *found, list[2];
	OK(get(NULL, NULL, &found, 0));
	p3 = found->functions;
	p = &p3->version_2;
	CHECK(p->version.major == 3 && p->version.minor == 0);
	OK(p3->C_GetInterface("PKCS 11", &(CK_VERSION){2, 40}, &found, 0));
	CHECK(((CK_FUNCTION_LIST *)found->functions)->version.minor == 40);
	GIVES(CKR_ARGUMENTS_BAD, get("other", NULL, &found, 0));
	CK_ULONG n = 1;
	GIVES(CKR_BUFFER_TOO_SMALL, p3->C_GetInterfaceList(list, &n));
	OK(p3->C_GetInterfaceList(list, &n));
	CHECK(n == 2 && list[0].functions == p3);
	GIVES(CKR_FUNCTION_NOT_PARALLEL, p->C_GetFunctionStatus(0));
	GIVES(CKR_FUNCTION_NOT_PARALLEL, p->C_CancelFunction(0));
}

static CK_SESSION_HANDLE log_in(void) {
	CK_SLOT_ID slot;
	CK_SESSION_HANDLE s;
	CK_ULONG n = 0;
	GIVES(CKR_CRYPTOKI_NOT_INITIALIZED, p->C_GetSlotList(CK_TRUE, NULL, &n));
	OK(p->C_Initialize(NULL));
	GIVES(CKR_CRYPTOKI_ALREADY_INITIALIZED, p->C_Initialize(NULL));
	GIVES(CKR_BUFFER_TOO_SMALL, p->C_GetSlotList(CK_TRUE, &slot, &n));
	CHECK(n == 1);
	OK(p->C_GetSlotList(CK_TRUE, &slot, &n));
	OK(p->C_OpenSession(slot, CKF_SERIAL_SESSION | CKF_RW_SESSION, NULL, NULL, &s));
	OK(p3->C_LoginUser(s, CKU_USER, getenv("PIN"), strlen(getenv("PIN")), "name", 4));
	return s;
}

static CK_OBJECT_HANDLE find_key(CK_SESSION_HANDLE s) {
	CK_OBJECT_HANDLE keys[2];
	CK_ULONG n;
	OK(p->C_FindObjectsInit(s, NULL, 0));
	OK(p->C_FindObjects(s, keys, 2, &n));
	OK(p->C_FindObjectsFinal(s));
	CHECK(n == 1);
	return keys[0];
}

// check_sizes shows that neither a question for the size nor a small buffer moves an operation on.
static void check_sizes(CK_SESSION_HANDLE s, CK_OBJECT_HANDLE key) {
	CK_BYTE whole[48], parts[48] = {0};
	CK_ULONG n = sizeof whole;
	OK(p->C_EncryptInit(s, &cbc, key));
	OK(p->C_Encrypt(s, data, sizeof data, whole, &n));
	OK(p->C_EncryptInit(s, &cbc, key));
	for (int at = 0; at < sizeof data; at += 16) {
		OK(p->C_EncryptUpdate(s, data + at, 16, NULL, &n));
		CHECK(n >= 16);
		n = 15;
		GIVES(CKR_BUFFER_TOO_SMALL, p->C_EncryptUpdate(s, data + at, 16, parts + at, &n));
		CHECK(n == 16 && parts[at + 15] == 0);
		OK(p->C_EncryptUpdate(s, data + at, 16, parts + at, &n));
	}
	OK(p->C_EncryptFinal(s, NULL, &n));
	OK(p->C_EncryptFinal(s, parts, &n));
	CHECK(n == 0 && memcmp(whole, parts, sizeof whole) == 0);
	GIVES(CKR_OPERATION_NOT_INITIALIZED, p->C_EncryptFinal(s, parts, &n));

	OK(p->C_DecryptInit(s, &cbc, key));
	OK(p->C_Decrypt(s, whole, 47, NULL, &n)); // the crypto unit would refuse this size
	n = sizeof whole;
	OK(p->C_Decrypt(s, whole, sizeof whole, whole, &n)); // in place
	CHECK(memcmp(whole, data, sizeof data) == 0);

	OK(p->C_SignInit(s, &cmac, key));
	GIVES(CKR_ARGUMENTS_BAD, p->C_Sign(s, data, sizeof data, whole, NULL)); // this ends the operation
	OK(p->C_SignInit(s, &cmac, key));
	GIVES(CKR_OPERATION_ACTIVE, p->C_SignInit(s, &cmac, key));
	OK(p3->C_SessionCancel(s, CKF_SIGN));
	GIVES(CKR_OPERATION_NOT_INITIALIZED, p->C_Sign(s, data, sizeof data, whole, &n));

	CK_ULONG size = 0;
	CK_ATTRIBUTE asked[] = {{CKA_CLASS, whole, 1}, {CKA_VALUE, whole, 48}, {CKA_MODULUS, whole, 48}, {CKA_VALUE_LEN, &size, sizeof size}, {CKA_TOKEN}};
	GIVES(CKR_BUFFER_TOO_SMALL, p->C_GetAttributeValue(s, key, asked, 5));
	for (int i = 0; i < 3; i++)
		CHECK(asked[i].ulValueLen == CK_UNAVAILABLE_INFORMATION);
	CHECK(size == 32 && asked[4].ulValueLen == 1);
	GIVES(CKR_ARGUMENTS_BAD, p->C_GenerateRandom(s, NULL, 1));
}

// live uses the key, and forks in the middle of an operation. Each child verifies the signature of the first process.
static void live(int generation, CK_SESSION_HANDLE s, CK_BYTE signature[16]) {
	CK_OBJECT_HANDLE key = find_key(s);
	OK(p->C_VerifyInit(s, &cmac, key));
	OK(p->C_VerifyUpdate(s, data, 20));
	pid_t child = generation < 2 ? fork() : -1;
	if (child == 0) {
		alarm(240); // a child that hangs must not outlast the test
		for (int file = 3; generation == 1 && file < 64; file++) // as a daemon does
			close(file);
		GIVES(CKR_CRYPTOKI_NOT_INITIALIZED, p->C_VerifyUpdate(s, data, 1));
		live(generation + 1, log_in(), signature);
		OK(p->C_Finalize(NULL));
		exit(0);
	}
	OK(p->C_VerifyUpdate(s, data + 20, 20)); // while the child works
	int status;
	CHECK(generation == 2 || (waitpid(child, &status, 0) == child && status == 0));
	OK(p->C_VerifyUpdate(s, data + 40, 8)); // after the child has closed its connections
	OK(p->C_VerifyFinal(s, signature, 16));
	printf("generation %d is done\n", generation);
}

// check_codes runs instead of the rest if the program has an argument.
static int check_codes(void) {
	CK_SLOT_ID slot;
	GIVES(CKR_ARGUMENTS_BAD, p->C_Initialize(&(CK_C_INITIALIZE_ARGS){.pReserved = data}));
	GIVES(CKR_CRYPTOKI_NOT_INITIALIZED, p->C_SeedRandom(0, data, 1));
	GIVES(CKR_CRYPTOKI_NOT_INITIALIZED, p->C_WaitForSlotEvent(CKF_DONT_BLOCK, &slot, NULL));
	GIVES(CKR_RANDOM_SEED_NOT_SUPPORTED, p->C_SeedRandom(log_in(), data, 1));
	GIVES(CKR_SESSION_HANDLE_INVALID, p->C_SeedRandom(0, data, 1));
	return 0;
}

int main(int count, char **arguments) {
	load();
	if (count > 1)
		return check_codes();
	CK_SESSION_HANDLE s = log_in();
	GIVES(CKR_FUNCTION_NOT_SUPPORTED, p3->messages[19]());
	CK_BBOOL yes = CK_TRUE;
	CK_ULONG size = 32, n = 16;
	CK_ATTRIBUTE template[] = {
		{CKA_VALUE_LEN, &size, sizeof size}, {CKA_TOKEN, &yes, 1}, {CKA_ENCRYPT, &yes, 1}, {CKA_DECRYPT, &yes, 1}, {CKA_SIGN, &yes, 1}, {CKA_VERIFY, &yes, 1},
	};
	CK_OBJECT_HANDLE key;
	CK_BYTE signature[16];
	OK(p->C_GenerateKey(s, &(CK_MECHANISM){CKM_AES_KEY_GEN}, template, 6, &key));
	check_sizes(s, key);
	OK(p->C_SignInit(s, &cmac, key));
	OK(p->C_Sign(s, data, sizeof data, signature, &n));
	live(0, s, signature);
	OK(p->C_DestroyObject(s, key));
	OK(p->C_Finalize(NULL));

	// Only a child goes on with a configuration that it cannot read.
	CHECK(rename(getenv("TUMBLER_PKCS11_CONFIG"), "away.yaml") == 0);
	GIVES(CKR_FUNCTION_FAILED, p->C_Initialize(NULL));
	CHECK(rename("away.yaml", getenv("TUMBLER_PKCS11_CONFIG")) == 0);
}
