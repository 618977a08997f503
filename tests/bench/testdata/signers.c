// signers measures how fast a PKCS #11 module signs. Usage: signers MODULE THREADS
//
// It initializes the module's free token, and generates keys. Then it reads lines such as "p256 token 0.5": the algorithm (p256 or rsa), where the key is (token
// or session), and seconds. For each line all threads sign for that time, and it prints the signatures a second.

#include <dlfcn.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#include "../../../pkcs11/front/cryptoki.h"

#define GO(name, parameters, arguments) CK_ULONG(*name) parameters;
#define FRONT(name) CK_ULONG (*name)(void *);
#define NONE(name) void *name;
static const struct {
	CK_VERSION version;
#include "../../../pkcs11/front/functions.h"
} *module;

#define MUST(call)                                          \
	do {                                                    \
		CK_ULONG code = module->call;                       \
		if (code != 0) {                                    \
			fprintf(stderr, "%s: %#lx\n", #call, code);     \
			exit(1);                                        \
		}                                                   \
	} while (0)

enum { read_write_session = 6, max_threads = 256 };

static CK_BYTE pin[] = "12345678";
static CK_ULONG slot, key, mechanism;
static const double warm_up = 0.1; // seconds before a measurement, in which the threads start
static double start, end;
static atomic_long signatures;

static double now(void) {
	struct timespec t;
	clock_gettime(CLOCK_MONOTONIC, &t);
	return t.tv_sec + t.tv_nsec / 1e9;
}

static void *sign(void *session) {
	CK_BYTE digest[32] = {1}, signature[256];
	long n = 0;
	for (double time = 0; time < end; time = now(), n += time >= start && time < end) {
		CK_ULONG size = sizeof signature;
		MUST(SignInit(*(CK_ULONG *)session, &(CK_MECHANISM){mechanism, NULL, 0}, key));
		MUST(Sign(*(CK_ULONG *)session, digest, sizeof digest, signature, &size));
	}
	signatures += n;
	return NULL;
}

// generate returns a new private key.
static CK_ULONG generate(CK_ULONG session, int is_rsa, CK_BYTE on_token) {
	CK_BYTE yes = 1, p256[] = {6, 8, 42, 134, 72, 206, 61, 3, 1, 7};
	CK_ULONG bits = 2048, public_key, private_key;
	CK_ATTRIBUTE size = is_rsa ? (CK_ATTRIBUTE){0x121, (CK_BYTE *)&bits, sizeof bits} : (CK_ATTRIBUTE){0x180, p256, sizeof p256};
	CK_ATTRIBUTE signs[] = {{0x1, &on_token, 1}, {0x108, &yes, 1}};
	MUST(GenerateKeyPair(session, &(CK_MECHANISM){is_rsa ? 0x0 : 0x1040, NULL, 0}, &size, 1, signs, 2, &public_key, &private_key));
	return private_key;
}

int main(int count, char **args) {
	void *library = count == 3 && atoi(args[2]) <= max_threads ? dlopen(args[1], RTLD_NOW) : NULL;
	if (!library) {
		fprintf(stderr, "usage: signers MODULE THREADS (%s)\n", dlerror());
		return 2;
	}
	((CK_ULONG(*)(void *))dlsym(library, "C_GetFunctionList"))(&module);
	struct {
		void *mutex_functions[4];
		CK_ULONG flags;
		void *reserved;
	} arguments = {.flags = 2}; // CKF_OS_LOCKING_OK
	MUST(Initialize(&arguments));

	int threads = atoi(args[2]);
	CK_ULONG one = 1, sessions[max_threads], keys[2][2];
	MUST(GetSlotList(1, NULL, &one));
	MUST(GetSlotList(1, &slot, &one));
	MUST(InitToken(slot, pin, 8, (CK_BYTE *)"bench                           "));
	for (int i = 0; i < threads; i++)
		MUST(OpenSession(slot, read_write_session, NULL, NULL, &sessions[i]));
	MUST(Login(sessions[0], 0, pin, 8));
	MUST(InitPIN(sessions[0], pin, 8));
	MUST(Logout(sessions[0]));
	MUST(Login(sessions[0], 1, pin, 8));
	for (int i = 0; i < 4; i++)
		keys[i / 2][i % 2] = generate(sessions[0], i / 2, i % 2);

	char algorithm[16], place[16];
	for (double seconds; scanf("%15s %15s %lf", algorithm, place, &seconds) == 3; fflush(stdout)) {
		int is_rsa = strcmp(algorithm, "rsa") == 0;
		key = keys[is_rsa][strcmp(place, "token") == 0];
		mechanism = is_rsa ? 0x1 : 0x1041; // CKM_RSA_PKCS, CKM_ECDSA
		signatures = 0;
		start = now() + warm_up;
		end = start + seconds;
		pthread_t running[max_threads];
		for (int i = 0; i < threads; i++)
			pthread_create(&running[i], NULL, sign, &sessions[i]);
		for (int i = 0; i < threads; i++)
			pthread_join(running[i], NULL);
		printf("%f\n", signatures / seconds);
	}
	return 0;
}
