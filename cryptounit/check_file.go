package cryptounit

import (
	"encoding/binary"
	"encoding/json"
	"errors"
	"io/fs"
)

// CheckFile returns an error if Open would not find a running unit in config.Dir: the file is
// missing or damaged, the sealer cannot decrypt it, it belongs to another unit, or it is older than
// generation. CheckFile writes nothing and keeps no key, so it may run often, and beside the unit.
func CheckFile(config Config, generation uint64) error {
	f := newStateFile(config)
	file, err := f.dir.Read(stateFileName, maxStateFileSize+1)
	if errors.Is(err, fs.ErrNotExist) {
		return errorf(ErrStateFile, "%s does not exist", f.path)
	}
	if err != nil {
		return err
	}
	public, err := f.openPublicFields(file)
	switch {
	case err != nil:
		return err
	case public.Number != config.Number || public.Role != config.Role:
		return errorf(ErrStateFile, "%s belongs to crypto unit %d (%v), not to crypto unit %d (%v)",
			f.path, public.Number, public.Role, config.Number, config.Role)
	case public.Generation < generation:
		return errorf(ErrStateFile, "%s is an old copy: it has generation %d, and the unit has %d",
			f.path, public.Generation, generation)
	}
	return nil
}

// openPublicFields decrypts a file, and decodes only its JSON. The secrets would need locked
// memory, which the running unit may need at the same moment.
func (f *stateFile) openPublicFields(file []byte) (public publicFields, err error) {
	inSecret(func() {
		var plain []byte
		if plain, err = f.open(file); err != nil {
			return
		}
		defer erase(plain)
		if len(plain) < 4 || uint64(binary.BigEndian.Uint32(plain)) > uint64(len(plain)-4) {
			err = errorf(ErrStateFile, "the end of %s is missing", f.path)
			return
		}
		err = json.Unmarshal(plain[4:][:binary.BigEndian.Uint32(plain)], &public)
	})
	return public, err
}
