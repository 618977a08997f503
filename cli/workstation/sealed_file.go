package workstation

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/trustelem/zxcvbn"
	"golang.org/x/sync/semaphore"
	"golang.org/x/text/unicode/norm"

	"tumbler/internal/textfile"
	"tumbler/label"
)

// Formats of files: with an encrypted secret, or for a signature key or key part on a smart card.
const (
	sealedFormat = 1
	cardFormat   = 2
)

// ErrNotFound means that there is no file with a KEYNUM.
var ErrNotFound = errors.New("not found")

// ErrOnCard means that a password cannot open the file, because the secret is on a smart card.
var ErrOnCard = errors.New("it is on a smart card")

// ErrWrongPassword means that the password does not decrypt the file.
var ErrWrongPassword = errors.New("the password is wrong")

// ErrTampered means that the unencrypted part of a file does not match its secret.
var ErrTampered = errors.New("the file was changed: its unencrypted part does not match the secret")

// fileKind is a kind of file with an unencrypted part, and a secret that a password protects. The
// name of a file is its KEYNUM and the suffix. A copy under another name has the KEYNUM of that
// name.
type fileKind struct {
	noun        string
	suffix      string
	listCommand string // the command of `tumbler tke` that lists these files
}

var (
	sigKeyFiles  = fileKind{"signature key", ".sigkey", "sigkeys"}
	keyPartFiles = fileKind{"key part", ".mkpart", "mks"}
)

func (k fileKind) fileName(keyNum int) string { return strconv.Itoa(keyNum) + k.suffix }

// sealedHeader has the fields that the files of all kinds share.
type sealedHeader struct {
	Format int    `json:"format"`
	Sealed []byte `json:"sealed,omitempty"` // the secret, as an age file with one scrypt recipient; empty if it is on a smart card
}

func (s *sealedHeader) header() *sealedHeader { return s }

// sealedFile is a file of any kind.
type sealedFile interface {
	header() *sealedHeader
	setKeyNum(keyNum int)
	cardURI() string  // PKCS #11 URI, if the secret is on a smart card
	checkName() error // checks the name of the signature key, or the description of the key part
}

// numbersFile lists the KEYNUMs in use, by suffix. The number of a file that was lost is not used
// again, because selections and people's notes may still refer to it.
const numbersFile = "keynums.json"

// addSealed writes a file with a secret, protected by a password, under the lowest free number.
func (f *Dir) addSealed(kind fileKind, file sealedFile, secret []byte, password string) error {
	ciphertext, err := f.seal(secret, normalPassword(password))
	if err != nil {
		return err
	}
	*file.header() = sealedHeader{sealedFormat, ciphertext}
	return f.addFile(kind, file)
}

// addCard writes the file of a signature key or key part on a smart card, under the lowest free
// number.
func (f *Dir) addCard(kind fileKind, file sealedFile) error {
	*file.header() = sealedHeader{Format: cardFormat}
	return f.addFile(kind, file)
}

func (f *Dir) addFile(kind fileKind, file sealedFile) error {
	existing, err := f.keyNums(kind)
	if err != nil {
		return err
	}
	used := map[string][]int{}
	if err := f.read(numbersFile, &used); err != nil {
		return err
	}
	taken := append(used[kind.suffix], existing...)
	for keyNum := 1; ; keyNum++ {
		if slices.Contains(taken, keyNum) {
			continue
		}
		taken = append(taken, keyNum)
		slices.Sort(taken)
		used[kind.suffix] = slices.Compact(taken)
		if err := f.write(numbersFile, used); err != nil {
			return err
		}
		file.setKeyNum(keyNum)
		err := f.writeNew(kind.fileName(keyNum), file)
		if errors.Is(err, fs.ErrExist) { // another command has just taken the number
			continue
		}
		return err
	}
}

// keyNums returns the numbers of the files of a kind, in rising order.
func (f *Dir) keyNums(kind fileKind) ([]int, error) {
	entries, err := os.ReadDir(f.dir)
	if err != nil {
		return nil, err
	}
	var numbers []int
	for _, e := range entries {
		number, ofKind := strings.CutSuffix(e.Name(), kind.suffix)
		keyNum, err := strconv.Atoi(number)
		if ofKind && err == nil && keyNum >= 1 && kind.fileName(keyNum) == e.Name() {
			numbers = append(numbers, keyNum)
		}
	}
	slices.Sort(numbers)
	return numbers, nil
}

// listFiles returns the unencrypted parts of the files of a kind, by number.
func listFiles[F, Shown any, File interface {
	*F
	sealedFile
}](f *Dir, kind fileKind, shown func(File) Shown) ([]Shown, error) {
	numbers, err := f.keyNums(kind)
	if err != nil {
		return nil, err
	}
	var list []Shown
	for _, n := range numbers {
		file := File(new(F))
		if err := f.loadFile(kind, n, file); err != nil {
			return nil, err
		}
		list = append(list, shown(file))
	}
	return list, nil
}

// loadFile reads a file, but does not decrypt its secret.
func (f *Dir) loadFile(kind fileKind, keyNum int, file sealedFile) error {
	if err := f.read(kind.fileName(keyNum), file); err != nil {
		return err
	}
	switch format := file.header().Format; {
	case format == 0:
		return fmt.Errorf("%s %d was %w in %s: `tumbler tke %s` lists the existing ones", kind.noun, keyNum, ErrNotFound, f.dir, kind.listCommand)
	case format != sealedFormat && format != cardFormat:
		return fmt.Errorf("%s has format %d, and this release reads %d and %d: use the release that wrote it", f.filePath(kind, keyNum), format, sealedFormat, cardFormat)
	case (format == cardFormat) != (file.cardURI() != "") || (format == cardFormat) != (len(file.header().Sealed) == 0):
		return f.tamperedError(kind, keyNum, "it must have either a secret or the URI of a smart card")
	}
	file.setKeyNum(keyNum)
	if err := file.checkName(); err != nil {
		return fmt.Errorf("%s: %w: do not use this file, and find out who wrote it", f.filePath(kind, keyNum), err)
	}
	return nil
}

// openSecret reads a file and decrypts its secret. The caller must compare the secret with the
// unencrypted part, and erase it.
func (f *Dir) openSecret(kind fileKind, keyNum int, file sealedFile, password string) ([]byte, error) {
	if err := f.loadFile(kind, keyNum, file); err != nil {
		return nil, err
	}
	if file.cardURI() != "" {
		return nil, fmt.Errorf("%s %s: %w (%s)", kind.noun, f.filePath(kind, keyNum), ErrOnCard, file.cardURI())
	}
	defer reserveMemory(file.header().Sealed)()
	secret, err := unsealWithSpellings(file.header().Sealed, password)
	if err != nil {
		return nil, fmt.Errorf("%s file %s: %w", kind.noun, f.filePath(kind, keyNum), err)
	}
	return secret, nil
}

// normalPassword returns the form of a password that protects new files: without blanks around it,
// and with composed accents (NIST SP 800-63B, section 5.1.1.2). Passwords that look the same then
// are the same, whether they come from a file or from a keyboard.
func normalPassword(password string) string { return norm.NFC.String(textfile.Trim(password)) }

// unsealWithSpellings decrypts a secret. Earlier releases protected files with the bytes of the
// password as they got them, so it also tries those, and the password with separate accents or
// after the byte order mark of a file.
func unsealWithSpellings(sealed []byte, password string) (secret []byte, err error) {
	normal := normalPassword(password)
	spellings := []string{normal, password, norm.NFD.String(normal), textfile.Mark + password}
	for n, spelling := range spellings {
		if slices.Contains(spellings[:n], spelling) { // each try takes a second
			continue
		}
		if secret, err = unseal(sealed, spelling); !errors.Is(err, ErrWrongPassword) {
			return secret, err
		}
	}
	if !utf8.ValidString(password) {
		err = fmt.Errorf("%w, and is not valid UTF-8: save or type it in that encoding", err)
	}
	return nil, err
}

// unsealUnits is how much memory files may take while they are decrypted at the same time: as much
// as three files with the default work factor, 768 MiB.
const unsealUnits = 3

var (
	unsealing    = semaphore.NewWeighted(unsealUnits)
	scryptStanza = regexp.MustCompile(`\n-> scrypt \S+ (\d+)\n`)
)

// reserveMemory waits until there is room to decrypt an age file. A file with a higher work factor
// than the default is decrypted alone.
func reserveMemory(sealed []byte) (release func()) {
	units := int64(1)
	if match := scryptStanza.FindSubmatch(sealed); match != nil {
		if factor, _ := strconv.Atoi(string(match[1])); factor > DefaultWorkFactor {
			units = unsealUnits
		}
	}
	_ = unsealing.Acquire(context.Background(), units) // only an ended context makes it fail
	return func() { unsealing.Release(units) }
}

func (f *Dir) tamperedError(kind fileKind, keyNum int, what string) error {
	return fmt.Errorf("%s file %s: %w (%s): restore it from a backup", kind.noun, f.filePath(kind, keyNum), ErrTampered, what)
}

// removeFile deletes a file. Its number can be used again.
func (f *Dir) removeFile(kind fileKind, keyNum int, file sealedFile) error {
	if err := f.loadFile(kind, keyNum, file); err != nil {
		return err
	}
	if err := os.Remove(f.filePath(kind, keyNum)); err != nil {
		return err
	}
	used := map[string][]int{}
	if err := f.read(numbersFile, &used); err != nil {
		return err
	}
	used[kind.suffix] = slices.DeleteFunc(used[kind.suffix], func(n int) bool { return n == keyNum })
	return f.write(numbersFile, used) // write also syncs the directory, and so the removal
}

func (f *Dir) filePath(kind fileKind, keyNum int) string {
	return filepath.Join(f.dir, kind.fileName(keyNum))
}

// Limits of passwords for new files.
const (
	// MinPassword is the minimum length in characters (NIST SP 800-63B, section 5.1.1).
	MinPassword = 8
	// minGuesses is how many guesses an attacker who has the file should need. With the default
	// work factor, 100 million guesses take one processor more than six years. This is zxcvbn's
	// third level of four, for offline guesses against a slow hash.
	minGuesses = 1e8
	// analyzedRunes is how many characters zxcvbn sees: its time grows with their square.
	analyzedRunes = 64
)

// WeakPasswordError means that a password for a new file is too easy to guess.
type WeakPasswordError struct{ problem string }

func (e *WeakPasswordError) Error() string {
	return fmt.Sprintf("the password is too weak: %s. Use four unrelated words, or --generate-password", e.problem)
}

// CheckPassword returns an error if a password for a new file is too short or easy to guess. Common
// passwords, names, dates, rows of the keyboard and the known words are easy to guess. No kind of
// character is required (NIST SP 800-63B). Nobody can type control characters, invisible characters
// and invalid UTF-8 at a prompt, so they are rejected too.
func CheckPassword(password string, known ...string) error {
	runes := []rune(normalPassword(password))
	if len(runes) < MinPassword {
		return &WeakPasswordError{fmt.Sprintf("it has fewer than %d characters", MinPassword)}
	}
	if err := label.CheckText(password); err != nil {
		return fmt.Errorf("nobody could type this password: %w", err)
	}
	if estimateGuesses(uniqueWords(string(runes[:min(len(runes), analyzedRunes)])), known) < minGuesses {
		return &WeakPasswordError{"a program would soon guess it"}
	}
	if countDistinct(runes) < MinPassword/2 {
		return &WeakPasswordError{"it has only a few different characters"}
	}
	return nil
}

// estimateGuesses returns how many guesses an attacker needs who knows how people choose passwords.
func estimateGuesses(password string, known []string) float64 {
	return zxcvbn.PasswordStrength(password, known).Guesses
}

// uniqueWords removes repeated words, which do not make a password harder to guess.
func uniqueWords(password string) string {
	var once []string
	for _, word := range strings.Fields(password) {
		if !slices.ContainsFunc(once, func(w string) bool { return strings.EqualFold(w, word) }) {
			once = append(once, word)
		}
	}
	return strings.Join(once, " ")
}

func countDistinct(runes []rune) int {
	seen := map[rune]bool{}
	for _, r := range runes {
		seen[r] = true
	}
	return len(seen)
}

// GeneratePassword returns a password with 130 random bits, in groups of five letters and digits
// that cannot be confused with each other.
func GeneratePassword() string {
	text := strings.ToLower(rand.Text())
	var groups []string
	for len(text) > 0 {
		n := min(5, len(text))
		groups, text = append(groups, text[:n]), text[n:]
	}
	return strings.Join(groups, "-")
}
