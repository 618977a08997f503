//go:build !cgo

package card

// New returns an error, because the program was built without cgo.
func New(Prompter) (Sessions, error) {
	return nil, errorf(ErrNotBuilt, "install the package tumbler-cards, or run the program tumbler-cards of `make install` or `make cards`")
}
