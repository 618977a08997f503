// This is libtumbler-pkcs11.so, the library that an application loads. It passes calls to the
// backend, a second library that is written in Go.
//
// A Go runtime does not survive fork: the child has none of its threads. So the front contains the
// backend only as bytes. C_Initialize copies them to a file in memory, and loads that. In a child
// the front forgets the parent's backend, and the child's C_Initialize loads a new one. PKCS #11
// demands that call anyway.
//
// The macro BACKEND is the path of the backend when the front is compiled.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <unistd.h>

#include "cryptoki.h"

#define EXPORT __attribute__((visibility("default"))) CK_ULONG

enum {
	CKR_OK = 0x0,
	CKR_GENERAL_ERROR = 0x5,
	CKR_ARGUMENTS_BAD = 0x7,
	CKR_FUNCTION_NOT_PARALLEL = 0x51,
	CKR_FUNCTION_NOT_SUPPORTED = 0x54,
	CKR_RANDOM_SEED_NOT_SUPPORTED = 0x120,
	CKR_BUFFER_TOO_SMALL = 0x150,
	CKR_CRYPTOKI_NOT_INITIALIZED = 0x190,
	CKR_CRYPTOKI_ALREADY_INITIALIZED = 0x191,
};

__asm__(".pushsection .rodata\n"
	"backend_start: .incbin \"" BACKEND "\"\n"
	"backend_end:\n"
	".popsection");
extern const char backend_start[] __attribute__((visibility("hidden"))), backend_end[] __attribute__((visibility("hidden")));

// The functions of the backend.
static struct {
	CK_ULONG (*Initialize)(const char *path, char **configuration);
	CK_ULONG (*Finalize)(void);
#define GO(name, parameters, arguments) CK_ULONG(*name) parameters;
#define FRONT(name)
#define NONE(name)
#include "functions.h"
} go;

static atomic_bool is_initialized;
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER; // guards the variables below, and is held during fork
static bool is_loaded;                                   // this process has loaded the backend itself
static int loads;                                        // how often this process and its ancestors have loaded it

// A child inherits the path and the content of the configuration. It may have lost its environment
// and its rights, as the workers of nginx have.
static char *configuration_path, *configuration;

static void before_fork(void) { pthread_mutex_lock(&lock); }
static void in_parent(void) { pthread_mutex_unlock(&lock); }

static void in_child(void) {
	is_initialized = is_loaded = false;
	pthread_mutex_unlock(&lock);
}

__attribute__((constructor)) static void watch_forks(void) { pthread_atfork(before_fork, in_parent, in_child); }

static bool can_map(size_t size, int protection) {
	void *memory = mmap(NULL, size, protection, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
	return memory != MAP_FAILED && munmap(memory, size) == 0;
}

static bool can_open(int files) {
	int file = open("/", O_PATH | O_CLOEXEC);
	if (file < 0)
		return errno != EMFILE;
	bool can = files == 1 || can_open(files - 1);
	close(file);
	return can;
}

// missing_resource returns what this process lacks to start a backend, or NULL. The Go runtime
// cannot report that: it would end the process.
static const char *missing_resource(void) {
	struct rlimit file_size;
	if (getrlimit(RLIMIT_FSIZE, &file_size) == 0 && file_size.rlim_cur < (rlim_t)(backend_end - backend_start))
		return "a file in memory that is as large as the library (ulimit -f)";
	if (!can_map((size_t)2 << 30, PROT_NONE))
		return "2 GiB of free address space (ulimit -v)";
	if (!can_map((size_t)256 << 20, PROT_READ | PROT_WRITE))
		return "room for 256 MiB of data (ulimit -d)";
	if (!can_open(16))
		return "16 free file descriptors (ulimit -n)";
	return NULL;
}

// open_backend returns a new copy of the backend, or NULL with a reason.
static void *open_backend(const char **reason) {
	int file = memfd_create("tumbler-pkcs11", MFD_CLOEXEC);
	const char *next = backend_start;
	while (file >= 0 && next < backend_end) {
		ssize_t n = write(file, next, backend_end - next);
		if (n < 0 && errno != EINTR)
			break;
		next += n > 0 ? n : 0;
	}
	void *library = NULL;
	*reason = strerror(errno);
	if (next == backend_end) {
		// For a name that it has seen before, dlopen returns the library of an ancestor. So each
		// load has one more slash in the name.
		char slashes[256] = {0}, name[sizeof slashes + 32];
		memset(slashes, '/', ++loads % sizeof slashes);
		snprintf(name, sizeof name, "/proc/self/fd/%s%d", slashes, file);

		// The threads of Go inherit this mask, and so take no signal that the application waits
		// for.
		sigset_t all, previous;
		sigfillset(&all);
		pthread_sigmask(SIG_SETMASK, &all, &previous);
		// They also inherit timers that may be 1 ms late. One of them would otherwise wake every 20
		// microseconds while threads wait for the cluster.
		int slack = prctl(PR_GET_TIMERSLACK);
		prctl(PR_SET_TIMERSLACK, 1000000UL);
		library = dlopen(name, RTLD_NOW | RTLD_LOCAL);
		*reason = dlerror();
		prctl(PR_SET_TIMERSLACK, (unsigned long)(slack > 0 ? slack : 0));
		pthread_sigmask(SIG_SETMASK, &previous, NULL);
	}
	if (file >= 0)
		close(file);
	return library;
}

// load_backend makes sure that this process has a backend that runs. It stays until the process
// ends, since a Go library cannot be unloaded.
static bool load_backend(void) {
	if (is_loaded)
		return true;
	const char *reason = missing_resource();
	if (reason) {
		fprintf(stderr, "tumbler-pkcs11: a limit of this process is too low: the module needs %s\n", reason);
		return false;
	}
	void *library = open_backend(&reason);
	if (!library) {
		fprintf(stderr, "tumbler-pkcs11: cannot load its second part, which needs memfd_create and /proc: %s\n", reason);
		return false;
	}
	go.Initialize = dlsym(library, "goInitialize");
	go.Finalize = dlsym(library, "goFinalize");
#define GO(name, parameters, arguments) go.name = dlsym(library, "go" #name);
#define FRONT(name)
#define NONE(name)
#include "functions.h"
	return is_loaded = true;
}

typedef struct {
	void *mutex_functions[4];
	CK_ULONG flags;
	void *reserved;
} CK_C_INITIALIZE_ARGS;

// The module always uses the locks of the operating system, which also work for an application that
// offers its own. It also ignores CKF_LIBRARY_CANT_CREATE_OS_THREADS: GnuTLS sets that flag, and
// gives up if the module refuses.
EXPORT C_Initialize(const CK_C_INITIALIZE_ARGS *arguments) {
	if (arguments && arguments->reserved)
		return CKR_ARGUMENTS_BAD;
	pthread_mutex_lock(&lock);
	CK_ULONG code = CKR_CRYPTOKI_ALREADY_INITIALIZED;
	if (!is_initialized) {
		const char *path = secure_getenv("TUMBLER_PKCS11_CONFIG");
		if (path && *path && (!configuration_path || strcmp(path, configuration_path) != 0)) {
			free(configuration_path);
			free(configuration);
			configuration_path = strdup(path);
			configuration = NULL;
		}
		code = load_backend() ? go.Initialize(configuration_path, &configuration) : CKR_GENERAL_ERROR;
		is_initialized = code == CKR_OK;
	}
	pthread_mutex_unlock(&lock);
	return code;
}

EXPORT C_Finalize(void *reserved) {
	if (reserved)
		return CKR_ARGUMENTS_BAD;
	pthread_mutex_lock(&lock);
	CK_ULONG code = atomic_exchange(&is_initialized, false) ? go.Finalize() : CKR_CRYPTOKI_NOT_INITIALIZED;
	pthread_mutex_unlock(&lock);
	return code;
}

#define GO(name, parameters, arguments) \
	EXPORT C_##name parameters { return is_initialized ? go.name arguments : CKR_CRYPTOKI_NOT_INITIALIZED; }
#define FRONT(name)
#define NONE(name) \
	EXPORT C_##name(void) { return is_initialized ? CKR_FUNCTION_NOT_SUPPORTED : CKR_CRYPTOKI_NOT_INITIALIZED; }
#include "functions.h"

EXPORT C_SeedRandom(CK_ULONG s) {
	CK_SESSION_INFO info;
	CK_ULONG code = C_GetSessionInfo(s, &info);
	return code == CKR_OK ? CKR_RANDOM_SEED_NOT_SUPPORTED : code;
}

EXPORT C_GetFunctionStatus(void) { return CKR_FUNCTION_NOT_PARALLEL; }
EXPORT C_CancelFunction(void) { return CKR_FUNCTION_NOT_PARALLEL; }

// A token has one user, so the name that follows the PIN does not matter.
EXPORT C_LoginUser(CK_ULONG s, CK_ULONG user, CK_BYTE *pin, CK_ULONG n) { return C_Login(s, user, pin, n); }

static CK_ULONG get_info(CK_INFO *info, CK_VERSION version) {
	if (!is_initialized || !info)
		return is_initialized ? CKR_ARGUMENTS_BAD : CKR_CRYPTOKI_NOT_INITIALIZED;
	*info = (CK_INFO){version, "Tumbler                         ", 0, "Tumbler PKCS #11 module         ", {0, 1}};
	return CKR_OK;
}

EXPORT C_GetInfo(CK_INFO *info) { return get_info(info, (CK_VERSION){2, 40}); }
static CK_ULONG get_info_3(CK_INFO *info) { return get_info(info, (CK_VERSION){3, 0}); }

EXPORT C_GetFunctionList(const void **list);
EXPORT C_GetInterfaceList(CK_INTERFACE *list, CK_ULONG *n);
EXPORT C_GetInterface(const char *name, CK_VERSION *version, const CK_INTERFACE **found, CK_ULONG flags);

// The list of version 2.40 is the beginning of that of version 3.0.
typedef struct {
	CK_VERSION version;
	void *functions[92];
} function_list;

#define GO(name, parameters, arguments) C_##name,
#define FRONT(name) C_##name,
#define NONE(name) C_##name,
static const function_list version_2 = {{2, 40}, {
#include "functions.h"
}};

#define C_GetInfo get_info_3
#define GO(name, parameters, arguments) C_##name,
#define FRONT(name) C_##name,
#define NONE(name) C_##name,
static const function_list version_3 = {{3, 0}, {
#include "functions.h"
}};

static const CK_INTERFACE interfaces[] = {{"PKCS 11", &version_3, 0}, {"PKCS 11", &version_2, 0}};
enum { interface_count = sizeof interfaces / sizeof *interfaces };

EXPORT C_GetFunctionList(const void **list) {
	if (!list)
		return CKR_ARGUMENTS_BAD;
	*list = &version_2;
	return CKR_OK;
}

EXPORT C_GetInterfaceList(CK_INTERFACE *list, CK_ULONG *n) {
	if (!n)
		return CKR_ARGUMENTS_BAD;
	CK_ULONG room = list ? *n : 0;
	*n = interface_count;
	if (list && room < interface_count)
		return CKR_BUFFER_TOO_SMALL;
	if (list)
		memcpy(list, interfaces, sizeof interfaces);
	return CKR_OK;
}

EXPORT C_GetInterface(const char *name, CK_VERSION *version, const CK_INTERFACE **found, CK_ULONG flags) {
	for (int i = 0; found && flags == 0 && i < interface_count; i++) {
		if ((!name || strcmp(name, interfaces[i].name) == 0) && (!version || memcmp(version, interfaces[i].functions, sizeof *version) == 0)) {
			*found = &interfaces[i];
			return CKR_OK;
		}
	}
	return CKR_ARGUMENTS_BAD;
}
